"""An id that an executor has skipped is decided as the batch that it was taken for, or as NOP (I24)."""

from collections import defaultdict

from epaxos.command import NOP, Batch, Payload
from epaxos.ids import InstanceId, Vector, covers
from epaxos.protocols.execution.interface import SccIds
from epaxos.protocols.interface import Order
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class SkippedIds(Invariant):
    """An executor does not wait for an undecided id under a vector if it knows that its batch does not conflict (D4).

    Any other batch in that slot breaks this, also one that happens not to conflict either. A peer could skip the id as
    soon as it has learned the batch, so that counts as a skip. Only the owner may lose a batch that it has not skipped.
    """

    name = "skipped_ids"
    reason = "A conflicting batch in a skipped slot would execute first at the replicas that have waited for it."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._undecided: dict[Incarnation, dict[InstanceId, Batch]] = defaultdict(dict)
        """For each executor, the batches of its own lane that it has learned and whose decision it lacks."""
        self._decisions: dict[InstanceId, tuple[Payload, Vector]] = {}
        self._taken_for: dict[InstanceId, dict[Batch, Incarnation]] = defaultdict(dict)

    def learned(self, incarnation: Incarnation, id_: InstanceId, batch: Batch) -> None:
        if id_.lane == incarnation.replica:
            self._undecided[incarnation].setdefault(id_, batch)
        else:
            self._take(incarnation, id_, batch)

    def decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        self._undecided[incarnation].pop(id_, None)
        if isinstance(order, tuple):
            self._decisions[id_] = payload, order
            self._check(id_)

    def executed(self, incarnation: Incarnation, scc: SccIds) -> None:
        for id_, batch in self._undecided[incarnation].items():
            if any(one in self._decisions and covers(self._decisions[one][1], id_) for one in scc):
                self._take(incarnation, id_, batch)

    def _take(self, incarnation: Incarnation, id_: InstanceId, batch: Batch) -> None:
        self._taken_for[id_][batch] = incarnation
        self._check(id_)

    def _check(self, id_: InstanceId) -> None:
        payload, _ = self._decisions.get(id_, (NOP, ()))
        for batch, incarnation in self._taken_for.get(id_, {}).items():
            if payload not in (NOP, batch):
                raise self.no(f"{incarnation} executes past {id_} as {batch}, and it is decided as {payload}")
