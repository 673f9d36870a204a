"""The leader: appending, replicating in a pipeline, committing. Dissertation 3.5, 3.6.2 (old terms).

One AppendEntries carries one entry, which is a batch. Entries leave as they are appended, without waiting for answers,
up to a window for each follower. If a link loses a message, the follower refuses the next one, a heartbeat at the
latest, and says where to continue.

AppendEntries leaves with `after=NOTHING`, so the leader's disk works while the entry travels (10.2.1). The term that it
reveals was on disk before the election. A follower's log may get ahead of the leader's, which is harmless: the leader
counts its own copy once it is on disk. A leader that loses the end of its log in a power cut no longer leads, since a
replica leads a term only in the life that was elected. So no other entry can get the same index and term.
"""

from __future__ import annotations

from typing import Final

from epaxos.command import NOP, Batch, Payload
from epaxos.ids import BatchNumber, ReplicaId
from epaxos.protocols.interface import NOTHING, SetTimer
from epaxos.protocols.leader.leadership import Leadership, Progress
from epaxos.protocols.raft.log import Entry
from epaxos.protocols.raft.messages import AppendEntries, AppendOK
from epaxos.protocols.raft.state import Role, State

SPREAD: Final = "spread"


class Lead(Leadership):
    """What a replica does while it leads."""

    state: State

    def __init__(self, state: State) -> None:
        super().__init__(state)
        self._names: set[BatchNumber] = set()
        """The batches in the log that are not committed. A copy of one is not appended again."""

    def begin(self) -> None:
        """Begin to lead. An entry of the new term comes first: it commits what earlier terms left (3.6.2)."""
        state = self.state
        state.role, state.leader = Role.LEADER, state.me
        state.note("leader", f"term {state.term}")
        self.progress = {peer: Progress(state.log.last + 1, state.now.mono_us, state.retry_us) for peer in state.others}
        self.round = 1
        self.accepting = True
        entries = (state.log.entry(index).payload for index in range(state.commit + 1, state.log.last + 1))
        self._names = {payload.name for payload in entries if isinstance(payload, Batch)}
        self._append(NOP)

    # -- appending

    def append(self, batch: Batch) -> None:
        """Append a batch unless the log has it. Its origin is answered when the batch executes there."""
        if batch.name not in self._names and not self.state.dedup.knows(batch.name):
            self._names.add(batch.name)
            self._append(batch)

    def _append(self, payload: Payload) -> None:
        log = self.state.log
        self.state.append(Entry(self.state.term, payload), log.last)
        ready = tuple(peer for peer, p in self.progress.items() if p.next == log.last and p.is_open())
        self._send_entry(ready, log.last)

    def committed(self, name: BatchNumber) -> None:
        """Forget a committed batch. `Dedup` knows it from here on."""
        self._names.discard(name)

    # -- sending

    def _send_entry(self, peers: tuple[ReplicaId, ...], index: int) -> None:
        """Send the entry at `index` to the peers that need it next."""
        entry = self.state.log.entry(index)
        size = len(entry.payload.data) if isinstance(entry.payload, Batch) else 0
        for peer in peers:
            self.progress[peer].sent(index, size, self.state.now.mono_us)
        self._send(peers, index - 1, entry, self.round)

    def _send(self, peers: tuple[ReplicaId, ...], prev: int, entry: Entry | None, round_: int) -> None:
        state = self.state
        for peer in peers:
            self.progress[peer].told = min(state.commit, prev + (entry is not None))
        message = AppendEntries(
            term=state.term,
            prev_index=prev,
            prev_term=state.log.term(prev),
            entry_term=0 if entry is None else entry.term,
            payload=None if entry is None else entry.payload,
            commit=state.commit,
            round=round_,
        )
        state.send(peers, message, NOTHING)

    def _pump(self, peer: ReplicaId) -> None:
        """Send what the follower lacks, as far as its window goes. Old entries are read from disk."""
        progress = self.progress[peer]
        while progress.next <= self.state.log.last and progress.is_open():
            self._send_entry((peer,), progress.next)

    def beat(self) -> None:
        """Send a heartbeat to all followers. One that lacks the entry before the next refuses, which shows the gap."""
        self._tell(self.state.others, self.round)

    def link_up(self, peer: ReplicaId) -> None:
        """Send `peer` a heartbeat at once: messages in flight may have been lost with the link."""
        self._tell((peer,), self.round)

    def spread(self) -> None:
        """Tell the commit index to followers that have the entries and do not know it. No answer is needed."""
        commit, behind = self.state.commit, []
        for peer, progress in self.progress.items():
            if not progress.probing and min(commit, progress.next - 1) > progress.told:
                behind.append(peer)
        self._tell(tuple(behind), 0)

    def _tell(self, peers: tuple[ReplicaId, ...], round_: int) -> None:
        by_next: dict[int, list[ReplicaId]] = {}
        for peer in peers:
            by_next.setdefault(self.progress[peer].next, []).append(peer)
        for next_, group in by_next.items():
            self._send(tuple(group), next_ - 1, None, round_)

    # -- answers

    def on_append_ok(self, peer: ReplicaId, message: AppendOK) -> None:
        """Read a follower's answer of this term."""
        progress = self.progress[peer]
        progress.heard_us = self.state.now.mono_us
        progress.round = max(progress.round, message.round)
        if message.ok:
            progress.acknowledged(message.index, self.state.now.mono_us)
            if message.index >= progress.next - 1:
                progress.probing = False
        else:
            self._refused(peer, progress, message)
        self.advance()
        self._pump(peer)

    def _refused(self, peer: ReplicaId, progress: Progress, message: AppendOK) -> None:
        """Go back to where the two logs can agree. Later refusals of entries in flight change nothing."""
        log = self.state.log
        if log.holds(message.hint, message.hint_term):
            # The same index and term, so the logs are equal up to here. The answer waited for the follower's disk.
            progress.acknowledged(message.hint, self.state.now.mono_us)
        held = max(progress.match, log.base)  # a follower that lacks what is before the log gets a snapshot
        if message.index <= held or (progress.probing and message.index != progress.next - 1):
            return
        agreeing = min(log.agreeing(message.hint, message.hint_term), message.index - 1)
        progress.rewind(max(agreeing, held) + 1)
        self._tell((peer,), self.round)

    def shortened(self) -> None:
        """Go on behind the new base of the log with followers that were to be sent entries before it."""
        for progress in self.progress.values():
            progress.next = max(progress.next, self.state.log.base + 1)

    def advance(self) -> None:
        """Commit what a majority has on disk, if it is of this term.

        An entry of an older term may be on a majority and still be replaced (Figure 3.7; Figure 8 of the paper). An
        entry of this term behind it commits it.
        """
        state = self.state
        index = sorted(self.copies(), reverse=True)[state.quorum - 1]
        if index > state.commit and state.log.term(index) == state.term:
            state.commit_upto(index)
            # at the end of this turn, once for all its commits
            state.effects.append(SetTimer(timer=SPREAD, at_us=state.now.mono_us))

    def copies(self) -> list[int]:
        """Return, for each replica, up to which entry its disk is known to have this log."""
        state = self.state
        return [state.log.durable if p == state.me else self.progress[p].match for p in range(state.n)]

    def digest(self) -> tuple[object, ...]:
        """Return the state for digests."""
        progress = {peer: p.state() for peer, p in self.progress.items()}
        return (progress, self.round, self.accepting, sorted(self._names))
