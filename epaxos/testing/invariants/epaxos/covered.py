"""The dependencies of a read cover every conflicting write that was decided anywhere before it began (I23)."""

from collections.abc import Iterable

from epaxos.command import HEADER, MAX_ENTRIES, Batch, Payload
from epaxos.ids import BatchNumber, InstanceId, ReplicaId, covers
from epaxos.packing import keys_read
from epaxos.protocols.epaxos.protocol import EPaxos
from epaxos.protocols.interface import Effect, Event, Order, Protocol, Read, Serve, Start
from epaxos.testing.checkers.commutation import conflict
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class CoveredReads(Invariant):
    """Judges reads of clients (E5) and freshness reads (LC2), also if the reader has executed the write by chance.

    It needs no unlucky quorum. Whenever a read begins, a write is decided or a replica restarts, it looks at what each
    voter would answer. No slow quorum may lack a decided write.
    """

    name = "covered_reads"
    reason = "A read that does not wait for a decided write may return the value before it."
    inside = True
    steps = (Start, Read, Serve)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._voters: dict[ReplicaId, EPaxos] = {}
        """The newest incarnation of each voter. One that has crashed knows no less than its successor will."""
        self._decided: dict[InstanceId, Batch] = {}
        self._owed: dict[BatchNumber, list[InstanceId]] = {}
        """For each open read, the conflicting instances that were decided when it began."""

    def decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        if isinstance(payload, Batch) and id_ not in self._decided:
            self._decided[id_] = payload
            self._ask_about((id_,))

    def stepped(self, incarnation: Incarnation, protocol: Protocol, what: Event | Effect) -> None:
        if isinstance(what, Start) and isinstance(protocol, EPaxos):
            self._voters[incarnation.replica] = protocol
            self._ask_about(self._decided)
        elif isinstance(what, Read):
            owed = self._owed[what.batch.name] = [
                id_ for id_, batch in self._decided.items() if conflict(batch, what.batch)
            ]
            self._ask(what.batch, owed, is_freshness_read=keys_read(what.batch.data, HEADER.size) >= MAX_ENTRIES)
        elif isinstance(what, Serve) and isinstance(what.order, tuple):
            for id_ in self._owed.pop(what.name, ()):
                if not covers(what.order, id_):
                    raise self.no(f"{incarnation} reads {what.name} at {what.order}, and {id_} was decided before")

    def _ask_about(self, ids: Iterable[InstanceId]) -> None:
        """Ask with the batch of each id. It has the keys that a read of its writes would have."""
        for id_ in ids:
            if conflict(batch := self._decided[id_], batch):
                self._ask(batch, (id_,), is_freshness_read=False)

    def _ask(self, batch: Batch, owed: Iterable[InstanceId], *, is_freshness_read: bool) -> None:
        voters = self._voters.values()
        answers = [tuple(each.state.highest) if is_freshness_read else each.reads.answer(batch) for each in voters]
        for id_ in owed:
            lacking = [each.state for each, answer in zip(voters, answers, strict=True) if not covers(answer, id_)]
            if lacking and len(lacking) >= lacking[0].quorums.slow:
                quorum = sorted(state.me for state in lacking)
                raise self.no(f"{id_} is decided, and the slow quorum {quorum} would not name it to a read")
