"""All decisions of an id are equal, in every incarnation of every replica (I7, I12, I16)."""

from epaxos.command import NOP, Payload
from epaxos.ids import InstanceId
from epaxos.protocols.interface import Order
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class Agreement(Invariant):
    """Payload and order are equal. A NOP has no dependencies, and no instance depends on itself or a later one of its
    lane."""

    name = "agreement"
    reason = "Execution is a function of the decided set alone: two decisions of one id are two different states."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._decisions: dict[InstanceId, tuple[Payload, Order, Incarnation]] = {}

    def decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        known = self._decisions.get(id_)
        if known is None:
            self._decisions[id_] = (payload, order, incarnation)
            self._check_shape(incarnation, id_, payload, order)
        elif known[0] != payload or known[1] != order:
            raise self.no(f"{id_} is {payload} at {order} in {incarnation}, but {known[0]} at {known[1]} in {known[2]}")

    def _check_shape(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        if isinstance(order, int):
            return
        if payload is NOP and any(order):
            raise self.no(f"{id_} is a Nop with dependencies {order} in {incarnation}")
        if order[id_.lane] >= id_.slot:
            raise self.no(f"{id_} depends on itself or on a later id of its own lane, {order}, in {incarnation}")
