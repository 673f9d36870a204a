"""A term begins only when a majority would have another leader (dissertation 9.6: PreVote)."""

from collections import defaultdict

from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.protocols.raft.messages import RequestVote, Vote
from epaxos.quorums import quorums
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class Elections(Invariant):
    """A majority, the candidate included, agreed to an election, unless the leader itself asked for it."""

    name = "elections"
    reason = "A replica that was cut off must not cost the others their leader when it comes back with a higher term."
    inside = True
    messages = (RequestVote, Vote)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._willing: dict[tuple[ReplicaId, int], set[ReplicaId]] = defaultdict(set)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, Vote) and message.granted and message.pre:
            for peer in peers:
                self._willing[peer, message.term].add(incarnation.replica)
        elif isinstance(message, RequestVote) and not message.pre and not message.transfer:
            willing = self._willing[incarnation.replica, message.term]
            if len(willing) + 1 < quorums(len(peers) + 1).majority:
                raise self.no(f"{incarnation} begins term {message.term}, and only {sorted(willing)} would have it")
