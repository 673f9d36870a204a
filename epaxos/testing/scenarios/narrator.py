"""A cluster by hand that describes each event: what it changed at each replica, what ran, what clients got, what was
sent."""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import hiredis

from epaxos.command import Batch
from epaxos.engine.epochs.record_keys import protocol_log
from epaxos.engine.sessions.stamps import SessionId
from epaxos.engine.turn import Input, Turn
from epaxos.errors import EpaxosError
from epaxos.ids import BatchNumber, InstanceId, ReplicaId
from epaxos.machines.interface import BatchMachine
from epaxos.messages import ENGINE_CODES
from epaxos.packing import unpack_commands
from epaxos.protocols.execution.interface import SccIds
from epaxos.protocols.registry import spec_of
from epaxos.protocols.view import Row, View
from epaxos.testing.byhand import FOREVER_US, ByHand, InFlightMessage, Site, Waiter
from epaxos.testing.corruption import uncorrupted
from epaxos.testing.scenarios.names import Namer, packed_text

NOTHING: Final = "nothing"
DONE: Final = "done"
"""The answer to a command without a result."""

_FAULTS: Final = (AssertionError, EpaxosError, LookupError, TypeError, ValueError)


class Mortal(ByHand):
    """A cluster by hand in which a replica that finds a fault stops, as in production."""

    def __init__(self, n: int, **settings: Any) -> None:
        self.stopped: list[tuple[ReplicaId, str]] = []
        """(replica, reason), in order."""
        self.ran: dict[BatchNumber, dict[int, set[ReplicaId]]] = {}
        """For each batch: the machine versions under which it ran, and where. Replays count too."""
        self.before_delivery: Callable[[InFlightMessage], None] = lambda flight: None
        super().__init__(n, **settings)

    def lend_machine(self, i: ReplicaId, incarnation: int, machine: BatchMachine) -> BatchMachine:
        """Return the machine, which now fills `ran`."""
        apply_batch = machine.apply_batch

        def noted(batch: Batch, spans: Sequence[int]) -> list[bytes]:
            version = self.sites[i].engine.applier.sessions.machine_version
            self.ran.setdefault(batch.name, {}).setdefault(version, set()).add(i)
            return apply_batch(batch, spans)

        machine.apply_batch = noted  # type: ignore[method-assign]  # a wrapper would need every other method too
        return machine

    def turn(self, i: ReplicaId, *inputs: Input) -> Turn:
        """As `ByHand.turn`. A replica that stops has no further effects."""
        try:
            return super().turn(i, *inputs)
        except _FAULTS as error:
            self._stop(i, error)
            return Turn()

    def deliver(self, flight: InFlightMessage, *, again: bool = False) -> None:
        """As `ByHand.deliver`, after a call of `before_delivery`."""
        self.before_delivery(flight)
        super().deliver(flight, again=again)

    def restart(self, i: ReplicaId, *, alone: bool = False) -> Site:
        """As `ByHand.restart`. A replica that cannot read its disk stops."""
        try:
            return super().restart(i, alone=alone)
        except _FAULTS as error:
            self._stop(i, error)
            return self.sites[i]

    def _stop(self, i: ReplicaId, error: Exception) -> None:
        self.crash(i)
        self.stopped.append((i, f"{type(error).__name__}: {error}"))


@dataclass
class Submission:
    """A command of a client, under the name that the scenario gave it."""

    name: str
    site: ReplicaId
    packed: bytes
    waiter: Waiter
    incarnation: int
    bound: bool = False
    """True if the id that the command went into has the name."""

    @property
    def text(self) -> str:
        """The command as people type it."""
        return packed_text(self.packed)

    def received(self) -> list[str]:
        """Return what the client was told so far."""
        replies = [reply for data in self.waiter.replies for reply in (_replies(data) if data else [DONE])]
        if self.waiter.ages:
            age_ms = self.waiter.ages[-1]
            replies = [f"{reply} ({'of unknown age' if age_ms is None else f'{age_ms} ms old'})" for reply in replies]
        return [*replies, *map(str, self.waiter.errors)]


def _at(epoch: int) -> str:
    return f"@{epoch}" if epoch else ""


def _replies(data: bytes) -> Iterator[str]:
    reader = hiredis.Reader(errors="backslashreplace", encoding="utf-8")
    reader.feed(data)
    while (reply := reader.gets()) is not False:
        yield _shown(reply)


def _shown(reply: Any) -> str:
    if isinstance(reply, list):
        return "[" + " ".join(map(_shown, reply)) + "]"
    return "(nil)" if reply is None else str(reply)


@dataclass
class _Before:
    """The state before an event."""

    rows: list[dict[str, str]]
    incarnations: list[int]
    notes: list[int]
    sccs: list[int]
    received: list[int]
    stopped: int
    flights: set[InFlightMessage] = field(default_factory=set)


class Narrator:
    """`event` makes something happen, and returns what came of it, line by line."""

    def __init__(self, n: int, *, protocol: str = "epaxos", **settings: Any) -> None:
        """`settings` are those of `ByHand`. Raises ConfigError for a protocol that is not in the registry."""
        self.cluster = Mortal(n, protocol=protocol, **settings)
        self.view = spec_of(protocol).view()
        self.words = Namer(lanes=self.view.lanes)
        self.submissions: dict[str, Submission] = {}
        self.sessions: dict[str, tuple[SessionId, bool]] = {}
        """Name -> (session, True if it is FIFO), of those that clients asked to open."""

    # -- events

    def event(self, act: Callable[[], object], *, brief: bool = False) -> list[str]:
        """Make an event happen and return what came of it. In brief, only what clients got and which
        replicas stopped."""
        before = self._now()
        act()
        self._give_names()
        lines = [f"{self.words.replica(i)}  stops: {why}" for i, why in self.cluster.stopped[before.stopped :]]
        for i in range(self.cluster.n):
            if not brief:
                lines += [*self._changes(i, before), *self._notes(i, before), *self._executions(i, before)]
            lines += self._answers(i, before)
            if not brief:
                sent = self.cluster.pick(source=i)
                lines += self.messages(flight for flight in sent if flight not in before.flights)
        return lines

    def submit(
        self, site: ReplicaId, name: str, packed: bytes, *, connection_id: int, timeout_us: int = FOREVER_US
    ) -> None:
        """Submit a run of a client at `site`."""
        waiter, count = self.client(site, name, packed), len(unpack_commands(packed))
        self.cluster.submit_packed(
            site, packed, waiter, count=count, connection_id=connection_id, timeout_us=timeout_us
        )

    def read_here(self, site: ReplicaId, name: str, packed: bytes, *, connection_id: int) -> None:
        """Have `site` alone answer a run of one command that only reads."""
        self.cluster.read_here(site, packed, self.client(site, name, packed), connection_id=connection_id)

    def client(self, site: ReplicaId, name: str, packed: bytes) -> Waiter:
        """Return the waiter of a new submission."""
        waiter = Waiter()
        self.submissions[name] = Submission(name, site, packed, waiter, self.cluster.sites[site].incarnation)
        return waiter

    def _now(self) -> _Before:
        cluster = self.cluster
        return _Before(
            rows=[dict(self.rows(i)) for i in range(cluster.n)],
            incarnations=[site.incarnation for site in cluster.sites],
            notes=[len(site.notes) for site in cluster.sites],
            sccs=[len(site.sccs) for site in cluster.sites],
            received=[len(each.received()) for each in self.submissions.values()],
            stopped=len(cluster.stopped),
            flights=set(cluster.flights),
        )

    def _give_names(self) -> None:
        """Give a command's first id its name. A second id, after a NOP, has none."""
        for each in self.submissions.values():
            site = self.cluster.sites[each.site]
            if each.bound or not site.up or site.incarnation != each.incarnation or not self._founds(site):
                continue
            with uncorrupted(self.cluster.flaws[each.site]):
                carried = list(self.view.carried(site.protocol))
            for id_, batch in carried:
                mine = (batch.name.origin, batch.name.incarnation) == (each.site, each.incarnation)
                if mine and batch.packed == each.packed and id_ not in self.words.names.values():
                    self.words.give(each.name, id_)
                    each.bound = True
                    break

    # -- what came of it

    def _changes(self, i: ReplicaId, before: _Before) -> Iterator[str]:
        was, now = before.rows[i], dict(self.rows(i))
        for about in [*now, *(about for about in was if about not in now)]:
            old, new = was.get(about, NOTHING), now.get(about, NOTHING)
            if old != new:
                yield f"{self.words.replica(i)}  {about} was {old}"
                yield f"{self.words.replica(i)}  {about} now {new}"

    def _notes(self, i: ReplicaId, before: _Before) -> Iterator[str]:
        site = self.cluster.sites[i]
        for note in site.notes[before.notes[i] if site.incarnation == before.incarnations[i] else 0 :]:
            about = "" if note.id is None else f" {self.words_of(site.engine.epoch).id(note.id)}"
            yield f"{self.words.replica(i)}  notes {note.event}{about}{note.detail and f': {note.detail}'}"

    def _executions(self, i: ReplicaId, before: _Before) -> Iterator[str]:
        site = self.cluster.sites[i]
        first = before.sccs[i] if site.incarnation == before.incarnations[i] else 0
        for number, scc in enumerate(site.sccs[first:], start=first):
            verb = "replays" if number < site.replayed else "executes"
            yield f"{self.words.replica(i)}  {verb} {self._group(scc)}"

    def _answers(self, i: ReplicaId, before: _Before) -> Iterator[str]:
        for at, each in enumerate(self.submissions.values()):
            if each.site == i:
                known = before.received[at] if at < len(before.received) else 0
                yield from (
                    f"{self.words.replica(i)}  answers {each.name}: {reply}" for reply in each.received()[known:]
                )

    def _group(self, scc: SccIds) -> str:
        members = [f"{self.id(id_)}: {self.payload_text(id_)}" for id_ in scc]
        return members[0] if len(members) == 1 else f"as one group {', then '.join(members)}"

    def payload_text(self, id_: InstanceId) -> str:
        """Return the payload that was decided for an id."""
        return " or ".join(sorted(self.words.payload(payload) for payload, _ in self.cluster.decided[id_]))

    # -- views

    def _founds(self, site: Site) -> bool:
        """True if a site votes in epoch 0. Only the ids of that epoch get names."""
        return site.engine.epoch_log.current.votes and not site.engine.epoch

    def _view_of(self, epoch: int) -> View:
        return spec_of(self.cluster.configurations[epoch].protocol).view() if epoch else self.view

    def words_of(self, epoch: int) -> Namer:
        """Return the names of an epoch."""
        if not epoch:
            return self.words
        return Namer(lanes=self._view_of(epoch).lanes, letters=self.cluster.configurations[epoch].names)

    def id(self, id_: InstanceId) -> str:
        """Return the name of an id that has its epoch."""
        return self.words_of(id_.epoch).id(id_) + _at(id_.epoch)

    def text(self, flight: InFlightMessage, only: Container[str] | None = None) -> str:
        """Return a message in flight, with all fields or `only` some. That of a protocol has its epoch."""
        epoch = flight.epoch if flight.epoch and flight.message.code not in ENGINE_CODES else 0
        return f"{self.words_of(epoch).message(flight.message, only)} {_at(epoch)}".rstrip()

    def messages(self, flights: Iterable[InFlightMessage], mark: str = "") -> Iterator[str]:
        """Yield messages as lines after `mark`. One message to several replicas is one line."""
        sent: dict[int, list[InFlightMessage]] = {}
        for flight in flights:
            sent.setdefault(id(flight.message), []).append(flight)
        for same in sent.values():
            targets = self.words.replicas({flight.target for flight in same})
            message = self.text(same[0])
            yield f"{mark}{self.words.replica(same[0].source)} -> {targets}  {message}"

    def rows(self, i: ReplicaId) -> list[Row]:
        """Return what site `i` knows. If it is down, what its disk has."""
        site = self.cluster.sites[i]
        epoch = site.engine.epoch_log.current
        if not site.up:
            return self.stored(i)
        with uncorrupted(self.cluster.flaws[i]):
            return self._view_of(epoch.number).rows(site.protocol, self.words_of(epoch.number)) if epoch.votes else []

    def stored(self, i: ReplicaId) -> list[Row]:
        """Return what a power cut would leave of site `i`."""
        site = self.cluster.sites[i]
        if site.engine.lane is None:
            return []
        epoch = site.engine.epoch
        return self._view_of(epoch).stored(protocol_log(site.disk, epoch), site.engine.n, self.words_of(epoch))
