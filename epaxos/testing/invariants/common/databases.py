"""The database of a state machine has nothing that its replica's log may lose, and all that its view must show."""

from epaxos.engine.apply.applied_log import APPLIED, APPLIED_END, scc_key
from epaxos.engine.snapshot.snapshots import Snapshots
from epaxos.testing.checkers.record import Incarnation
from epaxos.testing.invariants.base import FinalState, Invariant


class BehindTheLog(Invariant):
    """Look for the applied record that a commit rests on. No power cut has to show that it was missing."""

    name = "behind_the_log"
    reason = "The numbers of SCCs that a power cut takes from the log are given again, to other commands."
    inside = True

    def committed(self, incarnation: Incarnation, sccs: int) -> None:
        disks = self.record.disks()
        if not disks:
            return
        disk = disks[incarnation.replica]
        manifest = Snapshots(disk, 1).manifest
        if (manifest is None or manifest.positions[-1].sccs < sccs) and not any(
            disk.scan(scc_key(APPLIED, sccs), APPLIED_END)
        ):
            raise self.no(f"the database of {incarnation} has {sccs} SCCs, and its log has synced fewer")


class CommittedView(Invariant):
    """A machine that asks for it is frozen right after a commit. Simulated machines would give a valid view anyway."""

    name = "committed_view"
    reason = "A second connection sees only what is committed, so the snapshot would lack the other commands."
    inside = True
    _breach = ""

    def viewed(self, incarnation: Incarnation, uncommitted: int) -> None:
        if uncommitted and not self._breach:  # the engine would take an exception here for a failed `save`
            self._breach = f"the machine of {incarnation} is frozen {uncommitted} batches after its last commit"

    def finished(self, final: FinalState) -> None:
        if self._breach:
            raise self.no(self._breach)
