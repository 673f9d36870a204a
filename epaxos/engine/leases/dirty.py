"""The keys that a leaseholder may not read locally, because it has seen a write of them that has not executed here.

Say that this replica gets `SET k new`, and sends `Seen`. The other voters may now execute the write and reply to its
client. A local read here would still return the old value. So k stays *dirty* until the id of that write has executed
here, with whatever payload (LW2).

The key must stay dirty even if the batch seems to be gone. A new leader may put another batch at that index, and a
third leader may put the first batch back. The voters still count the old `Seen` then.
"""

from collections import Counter
from collections.abc import Sequence

from epaxos.engine.leases.leased_keys import EVERYTHING
from epaxos.ids import BatchNumber, InstanceId


class DirtyKeys:
    """The unexecuted writes that this leaseholder has seen, and their keys."""

    def __init__(self) -> None:
        self.keys: Counter[int] = Counter()
        """For each key hash, or for `EVERYTHING`, the number of unexecuted writes that were seen. No count is 0."""
        self.writes: dict[InstanceId, dict[BatchNumber, Sequence[int] | None]] = {}
        """For each id, the batches that were seen at it, each with the keys that it writes and this replica holds. The
        keys are None if the batch has not arrived here."""
        self.has_shrunk = False
        """True if a key has become clean. `LeasedReads` then retries the waiting reads, and clears this flag."""

    def add(self, id_: InstanceId, name: BatchNumber, keys: Sequence[int]) -> bool:
        """Make the keys of a write dirty. Return False if this write and its keys were known before."""
        batches = self.writes.setdefault(id_, {})
        if batches.get(name) is not None:
            return False
        self.keys.update(keys)
        if name in batches:
            self._clean(None)
        batches[name] = keys
        return True

    def add_unknown(self, id_: InstanceId, name: BatchNumber) -> None:
        """Make everything dirty for a write whose batch is not here, until it arrives or its id executes.

        The leaseholder is about to confirm the write without knowing its keys, so any local read could miss it (LW3).
        """
        batches = self.writes.setdefault(id_, {})
        if name not in batches:
            batches[name] = None
            self.keys[EVERYTHING] += 1

    def executed(self, id_: InstanceId) -> None:
        """Forget the writes at an id that has executed."""
        if id_ in self.writes:
            for keys in self.writes.pop(id_).values():
                self._clean(keys)

    def highest_slot(self) -> int:
        """Return the highest slot of a write that has made known keys dirty, or 0.

        `Lease.is_entry_dropped` uses it to find out whether a new leader has dropped that write.
        """
        return max((id_.slot for id_, batches in self.writes.items() if any(batches.values())), default=0)

    def _clean(self, keys: Sequence[int] | None) -> None:
        for key in (EVERYTHING,) if keys is None else keys:
            self.keys[key] -= 1
            if not self.keys[key]:
                del self.keys[key]
                self.has_shrunk = True
