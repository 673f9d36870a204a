"""The conditions of "Paxos Made Simple": promises are kept, and a chosen value is proposed in every higher ballot."""

from collections import defaultdict

from epaxos.command import Payload
from epaxos.ids import Ballot, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.leader.view import Leads
from epaxos.protocols.paxos.messages import Accept, Promise
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant
from epaxos.testing.invariants.leader.promises import KeptPromises


class PromisedBallots(KeptPromises):
    """Every part of a report is a promise."""

    messages = (Promise,)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        assert isinstance(message, Promise)
        self.promises(incarnation, message.ballot)


class SafeValues(Invariant):
    """Compares the proposals for each slot, from the lowest ballot on whose leader calls it chosen (P2b)."""

    name = "safe_values"
    reason = "Acceptors vote for whatever a higher ballot proposes, so another value would be chosen as well."
    inside = True
    messages = (Accept,)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._proposed: dict[int, dict[Ballot, Payload]] = defaultdict(dict)
        self._chosen: dict[Ballot, int] = defaultdict(int)
        """ballot -> the commit index of its leader."""

    def leads(self, incarnation: Incarnation, note: Leads) -> None:
        self._chosen[note.term] = max(self._chosen[note.term], note.commits)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        assert isinstance(message, Accept)
        for ballot, payload in self._proposed[message.slot].items():
            binds = ballot == message.ballot or (ballot < message.ballot and message.slot <= self._chosen[ballot])
            if binds and payload != message.payload:
                raise self.no(f"{incarnation} sends {message}, and ballot {ballot} has {payload} there")
        self._proposed[message.slot][message.ballot] = message.payload
