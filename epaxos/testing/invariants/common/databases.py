"""The database of a state machine has nothing that its replica's log may lose."""

from __future__ import annotations

from epaxos.engine.apply.applied_log import APPLIED, APPLIED_END, group_key
from epaxos.engine.snapshot.store import Snapshots
from epaxos.testing.checkers.record import Life
from epaxos.testing.invariants.base import Invariant


class BehindTheLog(Invariant):
    """Look for the apply mark that a commit rests on. No power cut has to show that it was missing."""

    name = "behind_the_log"
    reason = "The numbers of groups that a power cut takes from the log are given again, to other commands."
    inside = True

    def committed(self, life: Life, groups: int) -> None:
        disks = self.record.disks()
        if not disks:
            return
        disk = disks[life.replica]
        head = Snapshots(disk, 1).head
        if (head is None or head.positions[-1].groups < groups) and not any(
            disk.scan(group_key(APPLIED, groups), APPLIED_END)
        ):
            raise self.no(f"the database of {life} has {groups} groups, and its log has synced fewer")
