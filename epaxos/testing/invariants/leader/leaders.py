"""A term has one leader at most, and it leads in the incarnation in which it was elected (Figure 3.2: Election
Safety)."""

from epaxos.protocols.leader.view import Leads
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class OneLeader(Invariant):
    """Compare the senders of all messages that only a leader sends."""

    name = "one_leader"
    reason = "Two leaders of one term put different entries under the same index and term, and both are believed."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._leaders: dict[int, Incarnation] = {}

    def leads(self, incarnation: Incarnation, note: Leads) -> None:
        leader = self._leaders.setdefault(note.term, incarnation)
        if leader != incarnation:
            raise self.no(f"{incarnation} leads term {note.term}, and so does {leader}")
