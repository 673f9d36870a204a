"""The instances that execute together are bounded (I19)."""

from collections import Counter

from epaxos.protocols.execution.interface import SccIds
from epaxos.testing.checkers.record import Incarnation
from epaxos.testing.invariants.base import Invariant


class Components(Invariant):
    """A strongly connected component holds at most `record.window` ids of one lane.

    When its coordinator sent the last of them, none of the others had executed there, because that needs the whole
    component decided. A NOP depends on nothing, so it is alone.
    """

    name = "components"
    reason = "Otherwise a command may wait for ever for those that come after it."

    def executed(self, incarnation: Incarnation, scc: SccIds) -> None:
        if len(scc) > self.record.window:
            lane, size = Counter(id_.lane for id_ in scc).most_common(1)[0]
            if size > self.record.window:
                raise self.no(f"{size} ids of lane {lane} are one component at {incarnation}: {sorted(scc)}")
