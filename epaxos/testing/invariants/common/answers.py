"""Every command has exactly one outcome, and what was acknowledged is in every log at the end."""

from epaxos.testing.checkers.record import Outcome
from epaxos.testing.invariants.base import FinalState, Invariant


class Answers(Invariant):
    """No client waits for ever, and nothing that a client was told is lost, even if all replicas crash."""

    name = "answers"
    reason = "An acknowledged effect survives the crash of any minority, and of all replicas once they restart."
    at_rest = True

    def finished(self, final: FinalState) -> None:
        for call in self.record.calls:
            if call.outcome is Outcome.OPEN:
                raise self.no(f"{call} was never answered")
        executed = {
            replica: {command for applied in log for command in applied.commands}
            for replica, log in self.record.newest().items()
        }
        for call in self.record.calls:
            if call.outcome is Outcome.DONE and not call.form.pure:
                for replica, commands in executed.items():
                    if call.form.command not in commands:
                        raise self.no(f"{call} was acknowledged and is missing at replica {replica}")
