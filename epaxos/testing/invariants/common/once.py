"""A batch takes effect at most once in an incarnation, and a rejected command never (I13, I15)."""

from collections import defaultdict

from epaxos.ids import BatchNumber
from epaxos.testing.checkers.record import Applied, Incarnation, Outcome, Record
from epaxos.testing.invariants.base import FinalState, Invariant


class AtMostOnce(Invariant):
    """This includes a batch that was proposed again under a new id because its first one became a NOP.

    A read has no effect. One that found an ended key may be rejected after it was executed.
    """

    name = "at_most_once"
    reason = "A client that sent INCR once may not find it counted twice, nor find it counted after `Rejected`."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._seen: dict[Incarnation, set[BatchNumber]] = defaultdict(set)

    def applied(self, incarnation: Incarnation, applied: Applied) -> None:
        seen = self._seen[incarnation]
        if applied.batch.name in seen:
            raise self.no(f"{applied.batch} is applied a second time in {incarnation}")
        seen.add(applied.batch.name)

    def replaced(self, incarnation: Incarnation) -> None:
        self._seen.pop(incarnation, None)

    def finished(self, final: FinalState) -> None:
        calls = self.record.by_command()
        for incarnation, log in self.record.logs.items():
            found: set[int] = set()
            for applied in log:
                for command, ref in zip(applied.commands, applied.refs, strict=True):
                    call = calls.get(command)
                    if call is None:
                        continue
                    if call.outcome is Outcome.REJECTED and not call.form.pure:
                        raise self.no(f"{call} was executed in {incarnation} as {ref}")
                    if call.number in found:
                        raise self.no(f"{call} was executed twice in {incarnation}, the second time as {ref}")
                    found.add(call.number)
