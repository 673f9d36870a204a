"""An entry is on a disk before it is acknowledged, counted or committed, and there again after a restart."""

from collections import Counter
from collections.abc import Sequence

from epaxos.command import Batch, Payload
from epaxos.ids import InstanceId, ReplicaId
from epaxos.protocols.interface import Effect, Event, LogView, Order, Protocol, Start
from epaxos.protocols.leader.protocol import LeaderProtocol
from epaxos.protocols.leader.view import Holds
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant
from epaxos.testing.invariants.common.disks import DurableMessages, OnDisks


class _OfEntries(Invariant):
    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self.view = record.leader_view()

    def is_stored(self, disk: LogView, index: int) -> bool:
        """True if the disk has an entry at `index`, or a snapshot in its place."""
        return self.view.stored_entry(disk, index) is not None or index <= self.view.snapshot_index(disk)


class EntriesOnDisks(_OfEntries, OnDisks):
    """A commit quorum must hold one entry, of one term. A repeated batch is decided as a NOP."""

    def lacks(self, disks: Sequence[LogView], id_: InstanceId, payload: Payload, order: Order) -> str | None:
        assert isinstance(order, int) and self.record.spec is not None
        entries = Counter(filter(None, (self.view.stored_entry(disk, order) for disk in disks)))
        count = max(entries.values(), default=0)
        if count < self.record.spec.quorums(len(disks), self.record.options).commit:
            return f"only {count} disks hold the same entry"
        if isinstance(payload, Batch) and entries.most_common(1)[0][0][1] != payload:
            return "a quorum of the disks holds another batch"
        return None


class DurableEntries(_OfEntries, DurableMessages):
    """An acknowledged entry is on disk, unless a later term has replaced it."""

    def holds(self, incarnation: Incarnation, note: Holds) -> None:
        if note.is_certain and (replicas := self.record.replicas()):
            disk = replicas[incarnation.replica].disk
            if not self.is_stored(disk, note.upto) and self.view.stored_term(disk) <= note.term:
                raise self.no(f"{incarnation} acknowledges entry {note.upto}, which its disk does not hold")


class KeptEntries(Invariant):
    """A restarted replica is in the term in which it last acknowledged entries, with all of them, or in a later one."""

    name = "kept_entries"
    reason = "A replica that starts without entries that a leader has counted can elect a leader that lacks them."
    inside = True
    steps = (Start,)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._held: dict[ReplicaId, tuple[int, int]] = {}
        """For each replica, the highest (term, index) that it has acknowledged."""

    def holds(self, incarnation: Incarnation, note: Holds) -> None:
        if note.is_certain:
            self._held[incarnation.replica] = max((note.term, note.upto), self._held.get(incarnation.replica, (0, 0)))

    def stepped(self, incarnation: Incarnation, protocol: Protocol, what: Event | Effect) -> None:
        if isinstance(protocol, LeaderProtocol):
            found, held = (protocol.state.term, protocol.state.log.last), self._held.get(incarnation.replica, (0, 0))
            if found < held:
                raise self.no(f"{incarnation} starts with (term, last entry) {found}, and has acknowledged {held}")


class OwnCopies(_OfEntries):
    """Compare what a follower counts with its disk. It counts the same number when it leads."""

    name = "own_copies"
    reason = "A leader is one of the quorum that commits an entry, so its own copy has to survive a power cut."
    inside = True

    def holds(self, incarnation: Incarnation, note: Holds) -> None:
        if replicas := self.record.replicas():
            durable = replicas[incarnation.replica].protocol.status()["durable"]
            if isinstance(durable, int) and not self.is_stored(replicas[incarnation.replica].disk, durable):
                raise self.no(f"{incarnation} counts its copy of entry {durable}, which its disk does not hold")
