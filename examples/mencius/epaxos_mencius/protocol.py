"""One replica of Mencius: it suggests, skips, votes and learns. "Rule 1" to "Rule 4" are those of the paper.

The engine holds every message and decision until the urgent saves before it are durable. So this replica can count its
own vote at once, and handle its own messages like those of a peer.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from epaxos.protocols import kit
from epaxos.protocols.kit import NOP, Batch, Message, Payload, index_id
from epaxos_mencius.log import CHOSEN, Log, Vote
from epaxos_mencius.messages import Accept, Accepted, Chosen, Ping, Pong, Prepare, Promise, Refused
from epaxos_mencius.revocation import RUN_MAX, Revoker
from epaxos_mencius.rounds import Rounds

PAGE_INDICES: Final = 1024
PAGE_BYTES: Final = 256 * 1024
"""A replica that lags gets at most so many decisions for one request, and none once they have so many bytes."""


@dataclass(slots=True)
class _Proposal:
    """An Accept of this replica for one index."""

    vote: Vote
    missing: dict[int, int]
    """The replicas that have not voted for it, each with the number of the last Ping before it was sent there."""


class Mencius(kit.Protocol):
    """The rules of Mencius at one replica."""

    def __init__(self, config: kit.ProtocolConfig, rng: kit.Random, disk: kit.LogView) -> None:
        self._config, self._rng = config, rng
        self._me, self._n = config.me, config.n
        self._all = tuple(range(config.n))
        self._now_us = 0
        self._effects: list[kit.Effect] = []
        self._inbox: deque[Message] = deque()
        """Messages of this replica to itself."""
        self._log = Log(config.n, disk, self._effects.append)
        self._rounds = Rounds(config.me, config.n)
        self._revoker = Revoker(config.me, config.n, self._log, self._rounds)
        self._known = 0
        """No index above this one has a batch, as far as this replica has heard."""
        self._next = 0
        """This replica's lowest index that may be unused."""
        self._executed = 0
        self._proposals: dict[int, _Proposal] = {}
        self._suggested: dict[int, kit.Propose] = {}
        """The batches of this replica's clients that have not executed, by index."""
        self._probes: deque[tuple[int, kit.Read]] = deque()
        """Reads that wait for a majority's answers to the Ping of that number."""
        self._goal = 0
        """The index up to which some peer had decided when the last round ended."""
        self._request: tuple[int, int, int] | None = None
        """The peer, the Ping and `Log.decided` of the open request for decisions."""
        self._is_fetching = False
        self._handlers: dict[type[Message], Callable[[int, Any], None]] = {
            Prepare: self._on_prepare,
            Promise: self._on_promise,
            Accept: self._on_accept,
            Accepted: self._on_accepted,
            Refused: self._on_refused,
            Chosen: self._on_chosen,
            Ping: self._on_ping,
            Pong: self._on_pong,
        }

    def step(self, now: kit.Now, event: kit.Event) -> list[kit.Effect]:
        self._now_us = now.mono_us
        match event:
            case kit.Start():
                self._start(event)
            case kit.Propose():
                self._suggest(event)
            case kit.Read():
                self._ping(self._all)
                self._probes.append((self._rounds.ping, event))
            case kit.Receive() if type(event.message) in self._handlers:
                if not isinstance(event.message, Ping):
                    self._rounds.on_heard(event.peer)
                self._handlers[type(event.message)](event.peer, event.message)
            case kit.Wake():
                self._tick()
            case kit.Durable():
                self._log.on_durable(event.mark)
            case kit.Executed():
                self._on_executed(event)
            case kit.Fetches():
                self._is_fetching = event.is_active
            case kit.Compact(low_watermark=int(base)):
                self._log.compact(base)
            case kit.Install(low_watermark=int(base)):
                self._log.install(base)
        self._follow_up()
        effects = self._effects.copy()
        self._effects.clear()
        return effects

    def _follow_up(self) -> None:
        """Do what follows from an event: take its own messages, decide, skip, revoke, and serve reads."""
        while True:
            while self._inbox:
                message = self._inbox.popleft()
                self._handlers[type(message)](self._me, message)
            self._skip(self._known)
            while (payload := self._log.advance()) is not None:
                self._effects.append(kit.Decide(id=index_id(index := self._log.decided), payload=payload, order=index))
                self._revoker.recent_batches += payload is not NOP
            for prepare in () if self._is_fetching else self._revoker.due(self._known):  # Rule 3
                self._send(self._all, prepare)
            if not self._inbox:
                break
        # A majority has voted for each decided batch, and one of them has answered the Ping. So `_known` covers it.
        while self._probes and self._rounds.has_majority(self._probes[0][0]):
            self._effects.append(kit.Serve(name=self._probes.popleft()[1].batch.name, order=self._known))

    def _send(self, replicas: Iterable[int], message: Message) -> None:
        peers = tuple(replicas)
        if self._me in peers:
            self._inbox.append(message)
        if others := tuple(peer for peer in peers if peer != self._me):
            self._effects.append(kit.Send(peers=others, message=message))

    def _start(self, event: kit.Start) -> None:
        log = self._log
        self._executed = event.executed.watermark[0]
        log.load(self._executed)
        self._rounds.start(event.incarnation)
        self._known = max([log.decided, *(index for index, vote in log.votes.items() if vote.payload is not NOP)])
        for index, vote in log.votes.items():
            if log.owner(index) == self._me and not vote.ballot:
                self._propose(index, 1, vote)
        self._effects.append(kit.Credit(n=self._config.window))
        self._tick()

    def _on_executed(self, event: kit.Executed) -> None:
        self._executed = event.ids[-1].slot
        self._log.erase(len(event.ids))
        if done := [id_ for id_ in event.ids if self._suggested.pop(id_.slot, None)]:
            self._effects.append(kit.Credit(n=len(done)))

    # -- the owner

    def _suggest(self, event: kit.Propose) -> None:
        """Put a batch into this replica's next index that no revoker has claimed (Rule 1)."""
        log = self._log
        self._skip(log.promised[self._me].upto)
        while self._next in log.votes:
            self._next += self._n
        index, self._next = self._next, self._next + self._n
        self._suggested[index] = event
        # The vote is saved before the Accept can leave. Otherwise a restart could skip an index that others vote on.
        self._record([index], Vote(0, event.batch))
        self._propose(index, 1, Vote(0, event.batch))

    def _skip(self, upto: int) -> None:
        """Leave this replica's free indices up to `upto` unused for ever, so that those above can execute (Rule 2).

        The save is urgent. Say that A skips index 4, B executes a NOP there, and A loses power before its sync. A would
        take the index for unused, and C could learn a batch there.
        """
        log = self._log
        # After a long absence there may be millions. Peers have revoked the older ones.
        lowest = log.first_of(self._me, max(log.decided, upto - RUN_MAX * self._n))
        indices = range(max(self._next, lowest), upto + 1, self._n)
        self._next = indices.start + len(indices) * self._n
        for first, count, _ in self._runs((index, NOP) for index in indices if index not in log.votes):
            log.put(list(log.run(first, count)), Vote(CHOSEN, NOP), is_urgent=True)
            self._send(self._rounds.pongs, Chosen(first=first, count=count, payload=NOP))

    def _on_revoked(self, event: kit.Propose) -> None:
        """Suggest a batch again whose index has become a NOP (Rule 4). No other index has it, so it has not run."""
        if self._now_us < event.deadline_us:
            self._suggest(event)
        else:
            outcome = kit.Rejected("deadline", "the other replicas took this one for dead, and revoked its turn")
            self._effects += [kit.Settle(name=event.batch.name, outcome=outcome), kit.Credit(n=1)]

    # -- the proposer: an owner or a revoker

    def _propose(self, first: int, count: int, vote: Vote) -> None:
        for index in self._log.run(first, count):
            self._proposals[index] = _Proposal(vote, dict.fromkeys(self._all, self._rounds.ping))
        self._send_accept(self._all, first, count, vote)

    def _send_accept(self, replicas: Iterable[int], first: int, count: int, vote: Vote) -> None:
        self._send(replicas, Accept(ballot=vote.ballot, first=first, count=count, payload=vote.payload))

    def _on_promise(self, peer: int, message: Promise) -> None:
        safe = (each for each in self._revoker.on_promise(peer, message) if self._log.is_open(each[0]))
        for first, count, payload in self._runs(safe):
            self._propose(first, count, Vote(message.ballot, payload))

    def _on_accepted(self, peer: int, message: Accepted) -> None:
        chosen: list[tuple[int, Payload]] = []
        for index in self._log.run(message.first, message.count):
            proposal = self._proposals.get(index)
            if proposal is not None and proposal.vote.ballot == message.ballot:
                proposal.missing.pop(peer, None)
                if self._n - len(proposal.missing) > self._n // 2:
                    chosen.append((index, proposal.vote.payload))
        for first, count, payload in self._runs(chosen):
            self._send(self._rounds.pongs, Chosen(first=first, count=count, payload=NOP if payload is NOP else None))
            self._learn(first, count, payload)

    def _on_refused(self, peer: int, message: Refused) -> None:
        self._promise(message.ballot, message.upto)

    # -- the acceptor

    def _is_refused(self, ballot: int, index: int) -> bool:
        promised = self._log.promised[self._log.owner(index)]
        return ballot < promised.ballot if ballot else index <= promised.upto

    def _promise(self, ballot: int, upto: int) -> None:
        """Raise the promise for the owner of `upto`, and leave what that refuses to the revoker."""
        owner = self._log.owner(upto)
        if ballot > self._log.promised[owner].ballot:
            self._revoker.on_higher_ballot(owner, ballot)
        self._log.promise(ballot, upto)
        for index in [index for index, each in self._proposals.items() if self._is_refused(each.vote.ballot, index)]:
            del self._proposals[index]

    def _admit(self, peer: int, message: Prepare | Accept) -> list[int]:
        """Return the indices of a request that this replica may vote on. For the others, answer why not."""
        log, run = self._log, self._log.run(message.first, message.count)
        if peer != self._me:
            self._teach(peer, (index for index in run if not log.is_open(index)))
        if self._is_refused(message.ballot, message.first):
            ballot, upto = log.promised[log.owner(message.first)]
            self._send((peer,), Refused(ballot=ballot, upto=upto))
            return []
        if message.ballot:
            self._promise(message.ballot, run[-1])
        return list(filter(log.is_open, run))

    def _on_prepare(self, peer: int, message: Prepare) -> None:
        votes = [(index, self._log.votes.get(index)) for index in self._admit(peer, message)]
        for first, count, vote in self._runs(votes):
            voted, payload = vote or (0, None)
            self._send((peer,), Promise(ballot=message.ballot, first=first, count=count, voted=voted, payload=payload))

    def _on_accept(self, peer: int, message: Accept) -> None:
        indices, vote = self._admit(peer, message), Vote(message.ballot, message.payload)
        self._record([index for index in indices if self._log.votes.get(index) != vote], vote)
        for first, count, _ in self._runs((index, None) for index in indices):
            self._send((peer,), Accepted(ballot=message.ballot, first=first, count=count))

    def _record(self, indices: list[int], vote: Vote) -> None:
        """Save a vote, or a decision. The loss of a decision would be harmless, since the votes for it stay."""
        self._log.put(indices, vote, is_urgent=vote.ballot != CHOSEN)
        if vote.payload is not NOP:
            self._known = max([self._known, *indices])

    # -- the learner

    def _on_chosen(self, peer: int, message: Chosen) -> None:
        vote = self._log.votes.get(message.first)
        if message.payload is not None:
            self._learn(message.first, message.count, message.payload)
        elif vote is not None and vote.payload is not NOP:  # an index has only one batch, at whatever ballot
            self._learn(message.first, 1, vote.payload)

    def _learn(self, first: int, count: int, payload: Payload) -> None:
        indices = list(filter(self._log.is_open, self._log.run(first, count)))
        self._record(indices, Vote(CHOSEN, payload))
        for index in indices:
            self._proposals.pop(index, None)
            if payload is NOP and index in self._suggested:
                self._on_revoked(self._suggested.pop(index))

    def _teach(self, peer: int, indices: Iterable[int]) -> None:
        """Send a page of the decisions of these indices. A compacted or damaged one must come from elsewhere."""
        page: list[tuple[int, Payload]] = []
        size_bytes = 0
        for index in indices:
            with suppress(kit.SpoiledRecord):
                if (payload := self._log.chosen(index)) is not None:
                    page.append((index, payload))
                    size_bytes += len(payload.data) if isinstance(payload, Batch) else 0
            if size_bytes >= PAGE_BYTES:
                break
        for first, count, payload in self._runs(sorted(page, key=lambda each: self._log.owner(each[0]))):
            self._send((peer,), Chosen(first=first, count=count, payload=payload))

    # -- pings, which find lost messages and silent peers

    def _tick(self) -> None:
        rounds = self._rounds
        if rounds.tick():
            self._revoker.recent_batches *= 0.75
            if self._request is not None and self._request[0] in rounds.suspects:
                self._request = None
            # Peers are often a little ahead. Decisions that are still missing a round later will not come unasked.
            ahead = [peer for peer, pong in rounds.pongs.items() if pong.decided > self._log.decided]
            sources = [peer for peer in ahead if peer not in rounds.suspects]
            if self._log.decided < self._goal and sources and self._request is None:
                self._ask(sources[self._rng.randrange(0, len(sources))])
            self._goal = max((pong.decided for pong in rounds.pongs.values()), default=0)
        while self._probes and self._probes[0][1].deadline_us < self._now_us:
            self._probes.popleft()
        self._ping(self._all)
        self._effects.append(kit.SetTimer(timer="tick", at_us=self._now_us + self._config.retry_us))

    def _ping(self, replicas: Iterable[int], wanted: int = 0) -> None:
        self._rounds.ping += 1
        self._send((each for each in replicas if each != self._me), Ping(number=self._rounds.ping, wanted=wanted))

    def _ask(self, peer: int) -> None:
        if not self._is_fetching:  # the snapshot has most of them, and needs the link
            self._ping((peer,), wanted=self._log.decided + 1)
            self._request = (peer, self._rounds.ping, self._log.decided)

    def _on_ping(self, peer: int, message: Ping) -> None:
        if message.wanted:
            last = min(message.wanted + PAGE_INDICES - 1, max(self._known, self._log.decided))
            self._teach(peer, range(message.wanted, last + 1))
        known = max(self._known, self._log.decided)
        self._send((peer,), Pong(number=message.number, decided=self._log.decided, known=known))

    def _on_pong(self, peer: int, message: Pong) -> None:
        self._rounds.on_pong(peer, message)
        self._known = max(self._known, message.known)
        lost = []
        for index, proposal in self._proposals.items():
            if proposal.missing.get(peer, message.number) < message.number:
                proposal.missing[peer] = self._rounds.ping
                lost.append((index, proposal.vote))
        for first, count, vote in self._runs(lost):
            self._send_accept((peer,), first, count, vote)
        if self._request is not None and self._request[0] == peer and self._request[1] <= message.number:
            has_helped, self._request = self._request[2] < self._log.decided, None
            if has_helped and self._log.decided < self._goal:
                self._ask(peer)

    def _runs[T: Hashable](self, items: Iterable[tuple[int, T]]) -> Iterator[tuple[int, int, T]]:
        """Yield (first, count, value) for each series of (index, value) that is a run with equal values."""
        run: tuple[int, int, T] | None = None
        for index, value in items:
            if run is not None and index == run[0] + run[1] * self._n and value == run[2]:
                run = (run[0], run[1] + 1, value)
                continue
            if run is not None:
                yield run
            run = (index, 1, value)
        if run is not None:
            yield run

    # -- for the engine

    def recall(self, id_: kit.InstanceId) -> tuple[Payload, kit.Order] | None:
        payload = self._log.chosen(id_.slot)
        return None if payload is None else (payload, id_.slot)

    def status(self) -> Mapping[str, object]:
        return {
            "known": max(self._known, self._log.decided),
            "executed": self._executed,
            "suspects": sorted(self._rounds.suspects),
            "revocations": self._revoker.count,
        }
