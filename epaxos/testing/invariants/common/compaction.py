"""No write deletes a record that the stored point of compaction still offers."""

import cbor2

from epaxos.engine.apply.applied_log import APPLIED, APPLIED_END, CUT
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.epochs.history import Epoch, stored_epochs
from epaxos.engine.epochs.record_keys import EPOCHS, VOTES, pulled_scc, split_key
from epaxos.ids import InstanceId
from epaxos.protocols.interface import LogView
from epaxos.protocols.registry import ProtocolSpec, spec_of
from epaxos.storage.interface import WriteBatch
from epaxos.storage.prefixes import PREFIXES
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class OfferedRecords(Invariant):
    """Judge each write by the point of compaction that a restart would find after it.

    So a deletion that comes too early shows at once. No power cut and no reader has to come at the right moment.
    """

    name = "offered_records"
    reason = "After a restart the replica would offer its consumers and its peers a log with a hole."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._orders: dict[Incarnation, _Order] = {}

    def wrote(self, incarnation: Incarnation, disk: LogView, batch: WriteBatch) -> None:
        order = self._orders.get(incarnation)
        if order is None:
            order = self._orders[incarnation] = _Order(disk, self.record.spec)
        order.take(batch)
        for key in batch.drops:
            if (scc := order.scc_of(key)) > order.gone:
                raise self.no(f"{incarnation} deletes {key!r} of SCC {scc}, and its log begins after SCC {order.gone}")


class _Order:
    """The SCCs, the epochs and the point of compaction that one incarnation has written, whether synced or not."""

    def __init__(self, disk: LogView, first: ProtocolSpec | None) -> None:
        """`disk` is as the start has found it, and `first` is the protocol of epoch 0."""
        self.gone = 0
        """The last compacted SCC."""
        self._first = first
        self._epochs = {epoch.number: epoch for epoch in stored_epochs(disk)}
        self._sccs: dict[tuple[int, InstanceId], int] = {}
        """(epoch, id) -> its SCC, for the ids that this replica's own protocol has decided."""
        for key, value in disk.scan(APPLIED, APPLIED_END):
            self._put(key, value)

    def take(self, batch: WriteBatch) -> None:
        """Read the records that a write batch puts."""
        for key, value in batch.puts:
            if key.startswith(EPOCHS):
                _, configuration, *rest = cbor2.loads(value)
                epoch = Epoch(Configuration.decode(configuration), *rest)
                self._epochs[epoch.number] = epoch
        for key, value in batch.puts:
            if key.startswith(APPLIED):
                self._put(key, value)

    def _put(self, key: bytes, value: bytes) -> None:
        if key == CUT:
            self.gone = cbor2.loads(value)[1]
            return
        sccs = cbor2.loads(value)[1]
        for scc, ids in enumerate(sccs, _last_scc(key) - len(sccs) + 1):
            number = max((each.number for each in self._epochs.values() if each.after < scc), default=0)
            if number not in self._epochs or not self._epochs[number].is_pulled(scc):
                self._sccs.update({(number, InstanceId(*id_)): scc for id_ in ids})

    def scc_of(self, key: bytes) -> int:
        """Return the last executed SCC that needs this record, or 0."""
        if key.startswith(APPLIED):
            return _last_scc(key)
        if key[:1] in PREFIXES and not key.startswith(VOTES):
            return pulled_scc(key) or 0
        number, rest = split_key(key)
        spec = spec_of(self._epochs[number].configuration.protocol) if number in self._epochs else self._first
        id_ = None if spec is None else spec.view().place(rest)
        return 0 if id_ is None else self._sccs.get((number, id_), 0)


def _last_scc(key: bytes) -> int:
    return int.from_bytes(key[len(APPLIED) :], "big")
