"""Single-decree Paxos, the Synod protocol: how one value is chosen (Lamport, "Paxos Made Simple"). Read this first.

1. A proposer takes a ballot of its own and sends it to the acceptors.
2. An acceptor that `may_promise` promises to vote in no lower ballot, and reports its last vote.
3. With the reports of an election quorum, the proposer asks for votes on `Decree.value`.
4. An acceptor that still `may_promise` votes for it. With the votes of a commit quorum the value `is_chosen`.

Promises and votes are on disk before they are sent. Suppose that a value is chosen in ballot b. The election quorum of
any higher ballot includes one of its voters, so the highest reported vote is of b or later. By induction all those
votes are for that value, and it is proposed again. Only quorums of different kinds have to intersect (Flexible Paxos).

Multi-Paxos has one decree for each slot of the log. They share steps 1 and 2 (`elect`), so that a command needs only
steps 3 and 4 (`lead`, `follow`).
"""

from epaxos.command import Payload
from epaxos.ids import Ballot, ReplicaId
from epaxos.protocols.leader.entries import Entry


def may_promise(promised: Ballot, ballot: Ballot) -> bool:
    """True if an acceptor that has promised the ballot `promised` may promise `ballot`, or vote in it."""
    return ballot >= promised


class Decree:
    """One decree in one ballot, as its proposer knows it. A vote is an `Entry`: a ballot and a payload."""

    __slots__ = ("highest", "voters")

    def __init__(self) -> None:
        self.highest: Entry | None = None
        """The reported vote with the highest ballot."""
        self.voters: set[ReplicaId] = set()

    def report(self, vote: Entry) -> None:
        """Record the last vote of an acceptor that has promised this ballot."""
        if self.highest is None or vote.term > self.highest.term:
            self.highest = vote

    def value(self, own: Payload) -> Payload:
        """Return the value to propose once an election quorum has reported: `own`, unless another may be chosen."""
        return own if self.highest is None else self.highest.payload

    def is_chosen(self, quorum: int) -> bool:
        """True if a commit quorum has voted in this ballot."""
        return len(self.voters) >= quorum
