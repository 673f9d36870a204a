"""A replica that answers a read alone does not understate the age of its state."""

from epaxos.testing.checkers.record import Call, Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class StaleBound(Invariant):
    """Compares what a replica has executed with all that clients were answered before."""

    name = "stale_bound"
    reason = "A client takes a value for as fresh as it is said to be."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._answered: list[tuple[int, Call]] = []
        """Commands that change something, each with the moment of its answer, in that order."""

    def answered(self, call: Call) -> None:
        if not call.form.pure:
            self._answered.append((self.record.now_us(), call))

    def read_here(self, incarnation: Incarnation, since_us: int) -> None:
        executed = {command for applied in self.record.logs[incarnation] for command in applied.commands}
        for at_us, call in self._answered:
            if at_us >= since_us:
                break
            if call.form.command not in executed:
                raise self.no(
                    f"{incarnation} has the state since {since_us} us, and lacks {call}, answered at {at_us} us"
                )
