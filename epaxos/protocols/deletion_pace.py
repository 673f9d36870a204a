"""How fast a protocol deletes compacted instances from the disk: as new ones execute, and by a timer."""

from __future__ import annotations

from typing import Final

ERASED_FOR_EACH: Final = 2
"""The usual number of compacted instances that are deleted for each one that executes.

It is above 1, so that deletion keeps up. If it is too large, syncs take longer after a checkpoint.
"""
OVERDUE_MAX: Final = 4096
"""The most overdue instances that one step deletes. Commands wait for the write of that step."""
ERASE: Final = "erase"
ERASE_US: Final = 1_000_000
"""The time between two deletions of `erased_entries` by the timer `ERASE`. A full disk refuses writes, so deletions
that only followed executions would never free it."""


class DeletionPace:
    """Speeds deletion up if instances are *overdue*: compacted, and still on the disk at the next compaction.

    Say that 250,000 instances of 50 bytes are compacted, and then a bulk load writes instances of 1 MB. The oldest are
    deleted first. At the usual pace, the disk would grow by 125 GB before the first large instance is deleted. So the
    overdue instances are spread over half as many executions as the last interval between compactions had.
    """

    def __init__(self) -> None:
        self._overdue_for_each = 0.0
        self._executed = 0
        """The number of instances that have executed since the last compaction."""

    def copy(self) -> DeletionPace:
        """Return an independent copy."""
        clone = DeletionPace()
        clone._overdue_for_each = self._overdue_for_each
        clone._executed = self._executed
        return clone

    def on_compaction(self, overdue: int) -> None:
        """Set the pace until the next compaction."""
        self._overdue_for_each = ERASED_FOR_EACH * overdue / max(1, self._executed)
        self._executed = 0

    def on_executed(self, count: int) -> None:
        """Count instances that have just run."""
        self._executed += count

    def overdue(self, executed: int) -> int:
        """Return how many instances may be deleted beyond the usual number, now that `executed` have run."""
        return min(int(self._overdue_for_each * executed), OVERDUE_MAX)
