"""At most one value is ever proposed for an id at a ballot (I6; S18, S30), and none against its decision (I8)."""

from collections import defaultdict

from epaxos.command import NOP, Payload
from epaxos.engine.epochs.position import is_checkpoint
from epaxos.ids import Ballot, InstanceId, ReplicaId, Vector, covers, join
from epaxos.messages import Message
from epaxos.protocols.epaxos.messages import Accept, AcceptOK, PreAcceptOK, Proposal
from epaxos.protocols.interface import Order
from epaxos.quorums import quorums
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant
from epaxos.testing.invariants.epaxos.instance_record import stored


class OneProposal(Invariant):
    """This includes a restart of the proposer. Votes at a ballot are for its proposal."""

    name = "one_proposal"
    reason = "Two Accept messages of one ballot can both gather a quorum: a ballot is worth what its uniqueness is."
    inside = True
    messages = (Accept, AcceptOK)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._proposals: dict[tuple[InstanceId, Ballot], tuple[Payload | None, Vector, Incarnation]] = {}
        self._votes: dict[tuple[InstanceId, Ballot], tuple[bool, Vector, Incarnation]] = {}

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, Accept):
            key = message.id, message.ballot
            payload, dep, where = self._proposals.setdefault(key, (message.payload, message.dep, incarnation))
            if not _is_same(payload, message.payload) or dep != message.dep:
                raise self.no(
                    f"{message.id} at ballot {message.ballot}: {message.payload} {message.dep} from {incarnation},"
                    f" {payload} {dep} from {where}"
                )
            if payload is None:
                self._proposals[key] = message.payload, dep, where
        elif isinstance(message, AcceptOK):
            key = message.id, message.ballot
            nop, dep, where = self._votes.setdefault(key, (message.nop, message.dep, incarnation))
            if nop != message.nop or dep != message.dep:
                raise self.no(
                    f"votes for {message.id} at ballot {message.ballot} differ between {incarnation} and {where}"
                )


class BackedProposals(Invariant):
    """A Proposal covers the durable answers of a majority. Its sender counts only by a record on its disk (E6)."""

    name = "backed_proposals"
    reason = "A read or a conflicting command may meet a decided write at only one replica, which must remember it."
    inside = True
    messages = (PreAcceptOK, Proposal)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._answers: dict[InstanceId, dict[ReplicaId, Vector]] = defaultdict(dict)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, PreAcceptOK):  # `durable_words` has found it on the disk
            self._answers[message.id][incarnation.replica] = message.dep
        elif isinstance(message, Proposal) and (replicas := self.record.replicas()):
            answers = list(self._answers[message.id].values())
            own = stored(replicas[incarnation.replica].disk, message.id, len(replicas))
            if own is not None and own.ack_dep is not None:
                answers.append(own.ack_dep)
            covered = sum(join(message.dep, answer) == message.dep for answer in answers)
            if covered < quorums(len(replicas)).slow:
                raise self.no(f"{incarnation} sends {message}, which covers only {covered} durable answers")


Value = tuple[bool, Vector]
"""(True if it is a NOP, dependencies)."""


class FinalDecisions(Invariant):
    """Above the ballot of a decision only the decided value is proposed. A fast or unanimous one is below all ballots.

    Once a checkpoint covers the id, a recovery may propose NOP, which no holder of the snapshot votes for (S59).
    """

    name = "final_decisions"
    reason = "A proposal against a decision only needs a quorum that has not heard of it to become a second decision."
    inside = True
    messages = (Accept, AcceptOK)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._proposals: dict[InstanceId, dict[Ballot, Value]] = defaultdict(dict)
        self._decisions: dict[InstanceId, tuple[Ballot, Value]] = {}
        """Each value with the highest ballot at which it can have been decided, or with -1."""
        self._checkpoints: list[Vector] = []

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, Accept | AcceptOK):
            nop = message.nop if isinstance(message, AcceptOK) else message.payload is NOP
            self._proposals[message.id][message.ballot] = nop, message.dep
            self._check(message.id)

    def decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        if id_ not in self._decisions and isinstance(order, tuple):
            value = payload is NOP, order
            ballots = [ballot for ballot, proposed in self._proposals[id_].items() if proposed == value]
            self._decisions[id_] = max(ballots, default=-1), value
            if payload is not NOP and is_checkpoint(payload):
                self._checkpoints.append(order)
            self._check(id_)

    def _check(self, id_: InstanceId) -> None:
        if id_ not in self._decisions:
            return
        last, value = self._decisions[id_]
        for ballot, (nop, dep) in self._proposals[id_].items():
            is_collected = nop and any(covers(c, id_) for c in self._checkpoints)
            if ballot > last and not is_collected and (nop, dep) != value:
                raise self.no(f"{id_} is decided as (NOP?, dep) {value}, and {(nop, dep)} is proposed at {ballot}")


def _is_same(one: Payload | None, other: Payload | None) -> bool:
    """An absent payload stands for the batch of the id, never for a NOP."""
    return one == other or (None in (one, other) and NOP not in (one, other))
