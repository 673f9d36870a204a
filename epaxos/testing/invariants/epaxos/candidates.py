"""A member sends Validate of a unanimous instance only for its own answer to PreAccept (I21; H28)."""

from epaxos.ids import InstanceId, ReplicaId, Vector
from epaxos.messages import Message
from epaxos.protocols.epaxos.kinds import UNANIMOUS
from epaxos.protocols.epaxos.messages import PreAcceptOK, Validate
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class OwnAnswer(Invariant):
    """Compares each Validate with the answer that its sender has given. An early one (K7) has no other support."""

    name = "own_answer"
    reason = "A candidate that no member has answered can turn a unanimous decision of a competitor into a NOP."
    inside = True
    messages = (PreAcceptOK, Validate)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._answers: dict[tuple[ReplicaId, InstanceId], Vector] = {}

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, PreAcceptOK):
            self._answers[incarnation.replica, message.id] = message.dep
        elif isinstance(message, Validate) and message.kind == UNANIMOUS:
            answer = self._answers.get((incarnation.replica, message.id), message.dep)
            if answer != message.dep:
                raise self.no(f"{incarnation} has answered {answer} for {message.id}, and validates {message.dep}")
