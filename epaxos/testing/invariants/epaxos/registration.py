"""An id has one payload and one set of initial dependencies, for ever, and a decision has both (I3, I4, I10)."""

from epaxos.command import Batch, Payload
from epaxos.ids import InstanceId, ReplicaId, Vector, join
from epaxos.messages import Message
from epaxos.protocols.epaxos.messages import PreAccept, RecoverOK, Validate
from epaxos.protocols.interface import Order
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class Registration(Invariant):
    """Compares the messages that replicas send. Only EPaxos has them."""

    name = "registration"
    reason = "A slot that is used again after a restart, for another command, is two commands under one id."
    inside = True
    messages = (PreAccept, Validate, RecoverOK)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._registered: dict[InstanceId, tuple[Batch | None, Vector, Incarnation]] = {}
        """The batch is None while all messages have left it out (R10)."""

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        assert isinstance(message, PreAccept | Validate | RecoverOK)
        if not isinstance(message, RecoverOK) or (message.registered and not message.nop):
            self._check(incarnation, message.id, message.payload, message.init_dep)

    def decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        if isinstance(payload, Batch) and isinstance(order, tuple) and id_ in self._registered:
            known, dep, _ = self._registered[id_]
            if known not in (None, payload) or join(order, dep) != order:
                raise self.no(f"{incarnation} decides {id_} as {payload} at {order}, and it was {known} after {dep}")

    def _check(self, incarnation: Incarnation, id_: InstanceId, payload: Batch | None, init_dep: Vector) -> None:
        known, dep, where = self._registered.setdefault(id_, (payload, init_dep, incarnation))
        if known is None:
            known, self._registered[id_] = payload, (payload, dep, where)
        if payload not in (None, known) or dep != init_dep:
            raise self.no(f"{id_} is {payload} after {init_dep} in {incarnation}, but {known} after {dep} in {where}")
