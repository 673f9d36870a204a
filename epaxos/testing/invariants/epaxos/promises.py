"""A promise is never taken back, also not by a crash (I1, I11, I14). Neither is an answer (I2, I20)."""

from collections import defaultdict

from epaxos.ids import Ballot, InstanceId, ReplicaId, Vector
from epaxos.messages import Message
from epaxos.protocols.epaxos.instance import Phase
from epaxos.protocols.epaxos.kinds import IMMEDIATE
from epaxos.protocols.epaxos.messages import AcceptOK, PreAcceptOK, RecoverOK, Waiting
from epaxos.protocols.epaxos.protocol import EPaxos
from epaxos.protocols.interface import Effect, Event, Note, Protocol
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant
from epaxos.testing.invariants.epaxos.instance_record import stored


class Promises(Invariant):
    """A replica that promised a ballot casts no vote at a lower one afterwards, and answers no lower Recover.

    Answers leave in the order in which they were given, so the first one sent was the first promise.
    """

    name = "promises"
    reason = "A recoverer concludes from a promise what can no longer happen; one that is forgotten makes it wrong."
    inside = True
    messages = (AcceptOK, RecoverOK)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._joined: dict[tuple[ReplicaId, InstanceId], Ballot] = defaultdict(int)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, AcceptOK | RecoverOK):
            key = incarnation.replica, message.id
            if message.ballot < self._joined[key]:
                raise self.no(f"{incarnation} answers {message}, having promised ballot {self._joined[key]}")
            self._joined[key] = message.ballot


class LeftBallots(Invariant):
    """A coordinator that has promised a ballot above 0 decides no immediate instance on the fast path (I11).

    It looks at the coordinator itself, whose answer to Recover may still wait for the disk.
    """

    name = "left_ballots"
    reason = "A recoverer that hears from a coordinator without a decision concludes that there will be no fast one."
    inside = True
    steps = (Note,)

    def stepped(self, incarnation: Incarnation, protocol: Protocol, what: Event | Effect) -> None:
        if isinstance(what, Note) and what.event == "fast_commit" and what.id and isinstance(protocol, EPaxos):
            instance = protocol.state.live[what.id]
            if instance.bal and instance.leading and instance.leading.plan.kind == IMMEDIATE:
                raise self.no(f"{incarnation} decides {what.id} at ballot 0, and has promised {instance.bal}")


class TrueEvidence(Invariant):
    """A replica gives one answer to PreAccept (I2), and a waiting recovery counts only given answers (I20)."""

    name = "true_evidence"
    reason = "The recovery of a competitor proposes NOP on the strength of that count, even against a fast decision."
    inside = True
    messages = (PreAcceptOK, RecoverOK, Waiting)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._answers: dict[InstanceId, dict[ReplicaId, Vector]] = defaultdict(dict)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, PreAcceptOK) or (isinstance(message, RecoverOK) and message.phase == Phase.PRE):
            self._answer(incarnation, message.id, message.dep)
        elif isinstance(message, Waiting) and (replicas := self.record.replicas()):
            own = stored(replicas[incarnation.replica].disk, message.id, len(replicas))
            if own is not None and own.ack_dep is not None:  # a recoverer sends its evidence to no peer
                self._answer(incarnation, message.id, own.ack_dep)
            answers = self._answers[message.id]
            agree = sum(dep == message.dep for replica, dep in answers.items() if replica != message.id.lane)
            if agree < message.k:
                raise self.no(f"{incarnation} sends {message}, and beside the coordinator {agree} have answered that")

    def _answer(self, incarnation: Incarnation, id_: InstanceId, dep: Vector) -> None:
        if (first := self._answers[id_].setdefault(incarnation.replica, dep)) != dep:
            raise self.no(f"{incarnation} answers {dep} about {id_}, and has answered {first} before")
