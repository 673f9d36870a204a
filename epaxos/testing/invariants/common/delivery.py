"""The log that a consumer reads only grows. It is what the replica executed, in that order, across crashes."""

from collections import defaultdict
from itertools import takewhile

from epaxos.ids import ReplicaId
from epaxos.testing.checkers.record import Delivered, Incarnation, Record
from epaxos.testing.invariants.base import FinalState, Invariant


class Delivery(Invariant):
    """A consumer that kept its cursor resumes exactly: nothing is repeated, left out or in another order."""

    name = "delivery"
    reason = "Consumers act on what they read; an entry that is taken back by a power cut cannot be undone outside."
    at_rest = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._delivered: dict[ReplicaId, list[Delivered]] = defaultdict(list)
        self._cursor: dict[ReplicaId, int] = defaultdict(int)
        self._missed: set[ReplicaId] = set()
        """Replicas whose log no longer had all that the consumer had not read."""

    def delivered(self, incarnation: Incarnation, cursor: int, payload: Delivered) -> None:
        if cursor <= self._cursor[incarnation.replica]:
            raise self.no(f"cursor {cursor} follows {self._cursor[incarnation.replica]} in {incarnation}")
        self._cursor[incarnation.replica] = cursor
        self._delivered[incarnation.replica].append(payload)

    def truncated(self, incarnation: Incarnation, cursor: int) -> None:
        if cursor <= self._cursor[incarnation.replica]:
            raise self.no(
                f"entries up to cursor {cursor} are gone in {incarnation}, "
                f"and {self._cursor[incarnation.replica]} was read"
            )
        self._cursor[incarnation.replica] = cursor
        self._delivered[incarnation.replica].clear()
        self._missed.add(incarnation.replica)

    def finished(self, final: FinalState) -> None:
        for replica, log in self.record.newest().items():
            executed = [entry for applied in log for entry in applied.entries]
            delivered = self._delivered[replica]
            if replica in self._missed:
                executed = executed[len(executed) - len(delivered) :]
            if delivered != executed:
                same = takewhile(lambda pair: pair[0] == pair[1], zip(delivered, executed, strict=False))
                raise self.no(
                    f"replica {replica} delivered {len(delivered)} entries and executed {len(executed)};"
                    f" only the first {len(list(same))} are the same"
                )
