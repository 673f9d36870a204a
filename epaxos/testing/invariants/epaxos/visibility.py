"""Of two decided commands that conflict, one is in the dependencies of the other (I9)."""

from collections import defaultdict

from epaxos.command import NOP, Payload
from epaxos.engine.epochs.position import is_checkpoint
from epaxos.ids import InstanceId, Vector
from epaxos.protocols.interface import Order
from epaxos.testing.checkers.dependencies import depends
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import FinalState, Invariant


class Visibility(Invariant):
    """Applies to decisions that are ordered by dependencies."""

    name = "visibility"
    reason = "Without an edge between them, each replica executes the two in the order in which it hears of them."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._orders: dict[InstanceId, Vector] = {}
        self._checkpoints: dict[InstanceId, Vector] = {}
        self._touching: dict[bytes, dict[InstanceId, bool]] = defaultdict(dict)

    def decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        if id_ in self._orders or payload is NOP or isinstance(order, int):
            return
        self._orders[id_] = order
        if is_checkpoint(payload):
            self._checkpoints[id_] = order
        for touches in self.record.unpack(payload).touches:
            for key, writes in touches:
                touching = self._touching[key]
                touching[id_] = writes or touching.get(id_, False)

    def _follows(self, a: InstanceId, b: InstanceId) -> bool:
        """True if `a` depends on `b`, directly or through checkpoints."""
        return depends(self._orders[a], b, self._checkpoints)

    def finished(self, final: FinalState) -> None:
        for key, touching in self._touching.items():
            ids = sorted(touching.items())
            for position, (a, a_writes) in enumerate(ids):
                for b, b_writes in ids[:position]:
                    if (a_writes or b_writes) and not self._follows(a, b) and not self._follows(b, a):
                        raise self.no(
                            f"{a} {self._orders[a]} and {b} {self._orders[b]} conflict on {key!r} without an edge"
                        )
