"""At most one value is ever proposed for an id at a ballot (I6; S18, S30)."""

from __future__ import annotations

from epaxos.command import NOP, Payload
from epaxos.ids import Ballot, InstanceId, ReplicaId, Vector
from epaxos.messages import Message
from epaxos.protocols.epaxos.messages import Accept, AcceptOK
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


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


def _is_same(one: Payload | None, other: Payload | None) -> bool:
    """An absent payload stands for the batch of the id, never for a NOP."""
    return one == other or (None in (one, other) and NOP not in (one, other))
