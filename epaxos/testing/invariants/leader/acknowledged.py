"""A leader counts a copy of its log only as far as the follower has acknowledged it in the same term."""

from collections import defaultdict

from epaxos.ids import ReplicaId
from epaxos.protocols.leader.view import Holds, Leads
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class Acknowledged(Invariant):
    """Compare what a leader counts with the answers that followers have sent."""

    name = "acknowledged"
    reason = "A follower may have dropped what it acknowledged in an earlier term, and would never be sent it again."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._upto: dict[tuple[ReplicaId, object], int] = defaultdict(int)
        """(follower, term) -> the last entry that it acknowledged."""

    def holds(self, incarnation: Incarnation, note: Holds) -> None:
        key = incarnation.replica, note.term
        self._upto[key] = max(self._upto[key], note.upto)

    def leads(self, incarnation: Incarnation, note: Leads) -> None:
        if replicas := self.record.replicas():
            status = replicas[incarnation.replica].protocol.status()
            copies = status["copies"]
            assert isinstance(copies, list)
            for peer, index in enumerate(copies):
                if peer != incarnation.replica and index > self._upto[peer, status["term"]]:
                    raise self.no(
                        f"{incarnation} counts entry {index} at replica {peer}, which has not acknowledged it"
                    )
