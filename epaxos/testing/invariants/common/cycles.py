"""Commands on several lists are strictly serializable, judged only by what clients saw."""

from epaxos.testing.checkers.lists import judge_lists
from epaxos.testing.invariants.base import FinalState, Invariant
from epaxos.testing.invariants.common.linearizable import observed


class NoCycles(Invariant):
    """Uses what was appended to each list, what reads saw, and when.

    The history of each single key does not show that another command saw only a part of a command on several keys.
    """

    name = "cycles"
    reason = "A command on several keys takes effect at one moment, for all of them, and between two others."

    def finished(self, final: FinalState) -> None:
        anomaly = judge_lists(observed(self.record))
        if anomaly is not None:
            raise self.no(f"{anomaly.kind}: {anomaly.text}")
