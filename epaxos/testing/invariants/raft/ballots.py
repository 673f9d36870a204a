"""A replica votes once in a term, also across a crash, and a majority makes a leader (dissertation 3.4, 3.8)."""

from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.protocols.raft.messages import AppendEntries, RequestVote, Vote
from epaxos.protocols.raft.state import load_term
from epaxos.quorums import quorums
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant
from epaxos.testing.invariants.common.disks import DurableMessages


class OneVote(Invariant):
    """A candidate has voted for itself. Questions and answers of PreVote are not votes."""

    name = "one_vote"
    reason = "Two votes of one replica are two majorities in one term."
    inside = True
    messages = (AppendEntries, RequestVote, Vote)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._votes: dict[tuple[ReplicaId, int], tuple[ReplicaId, Incarnation]] = {}
        self._replicas = 0
        self._leaders: set[tuple[Incarnation, int]] = set()
        """The replicas that are known to have been elected."""

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, AppendEntries):
            self._elected(incarnation, message.term)
        elif isinstance(message, RequestVote) and not message.pre:
            self._replicas = len(peers) + 1
            self._vote(incarnation, message.term, incarnation.replica)
        elif isinstance(message, Vote) and message.granted and not message.pre:
            for peer in peers:
                self._vote(incarnation, message.term, peer)

    def _vote(self, incarnation: Incarnation, term: int, candidate: ReplicaId) -> None:
        known, where = self._votes.setdefault((incarnation.replica, term), (candidate, incarnation))
        if known != candidate:
            raise self.no(f"{incarnation} votes for {candidate} in term {term}, but {where} voted for {known}")

    def _elected(self, incarnation: Incarnation, term: int) -> None:
        if (incarnation, term) in self._leaders:
            return
        voters = [
            voter
            for (voter, of), (candidate, _) in self._votes.items()
            if of == term and candidate == incarnation.replica
        ]
        if len(voters) < quorums(self._replicas).majority:
            raise self.no(f"{incarnation} leads term {term} with the votes of {sorted(voters)}")
        self._leaders.add((incarnation, term))


class DurableVotes(DurableMessages):
    """A vote is on disk when it leaves, unless a later term has replaced it."""

    messages = (Vote,)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, Vote) and message.granted and not message.pre and (replicas := self.record.replicas()):
            term, vote = load_term(replicas[incarnation.replica].disk)
            if peers and term <= message.term and (term, vote) != (message.term, *peers):
                raise self.no(f"{incarnation} sends {message}, and its disk does not hold that vote")
