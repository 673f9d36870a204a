"""The read lease of one leaseholder in one epoch.

A leaseholder renews its lease with a *freshness read*, which every protocol answers with a point in the order. That
point covers all that was decided before the read began (LC2). Once the leaseholder knows every id up to there, only
later decisions can be unknown to it, and each of them waits for the length of a lease before it executes anywhere.

Say that a lease lasts 1 s, and C begins a freshness read at time 0 and is cut off after the answer. A write that C
misses was decided after time 0, so no client hears of it before 1 s. C reads locally until 0.75 s, which leaves room
for clocks that run 14 % fast or slow (LH2). The lease counts from the start of the read, not from its answer. If C
counted from an answer that arrived at 0.5 s, it would return the old value until 1.25 s, after the write was
acknowledged.

The voters that answer promise nothing, and store nothing.
"""

from typing import Final

from epaxos.command import ENTRY, PACKED_HEADER, READ, Batch
from epaxos.engine.freshness import FRESHNESS_RUN
from epaxos.ids import UNNAMED, BatchNumber
from epaxos.protocols.execution.interface import Executor
from epaxos.protocols.interface import Now, Read, Serve

OPEN_MAX: Final = 4
"""The most open freshness reads. One begins every quarter of a lease, so the answer to an older one could only give a
lease that has expired."""
DROPPED_LEASES: Final = 4
"""A dirty entry counts as dropped once it has stayed above the commit index for this many lengths of a lease.

An entry is *dirty* if this leaseholder has seen its write, and does not read its keys locally until it has executed.
"""
_NO_KEY: Final = Batch.of(UNNAMED, PACKED_HEADER.pack(1, 0) + ENTRY.pack(0, 0, 0, 0, READ))
"""A read that conflicts only with writes of the whole state. So `Executor.reached` is true for it as soon as the other
ids up to a point are known, even if they have not executed."""


class Lease:
    """A leaseholder's open freshness reads, and the start time of the newest one that has renewed the lease."""

    def __init__(self, lease_us: int) -> None:
        self._lease_us = lease_us
        self._trusted_us = lease_us * 3 // 4
        self._open: dict[BatchNumber, Now] = {}
        """The start time of each open freshness read, the oldest first."""
        self._since: Now | None = None
        """Every id that was decided anywhere before this time is known here. None if there is no such time."""
        self._uncommitted = (0, 0)
        """Under a leader: the highest dirty index, and the time since which it has been above the commit index."""

    def ask(self, name: BatchNumber, now: Now) -> Read:
        """Return the next freshness read, under this name."""
        if len(self._open) == OPEN_MAX:
            del self._open[next(iter(self._open))]
        self._open[name] = now
        return Read(batch=Batch.of(name, FRESHNESS_RUN), deadline_us=now.mono_us + self._lease_us)

    def is_open(self, name: BatchNumber) -> bool:
        """True if that is the name of an open freshness read."""
        return name in self._open

    def renew(self, serve: Serve, executor: Executor) -> bool:
        """Renew the lease with the answer to an open read. Return False if an id that the answer covers is unknown.

        Such an id may be a write that no longer waits for this leaseholder. Its keys are not dirty here, so a local
        read would miss it. Older reads are closed, since a late answer to one would shorten the lease again.
        """
        if not executor.reached(serve.order, _NO_KEY):
            return False
        self._since = asked = self._open[serve.name]
        self._open = {name: at for name, at in self._open.items() if at.mono_us > asked.mono_us}
        return True

    def is_valid(self, now: Now) -> bool:
        """True if the lease is still valid by all three clocks.

        The monotonic clock stands still while the machine is suspended, and the wall clock may be set back. Both stand
        still in a paused virtual machine, where only the clock of a device can run on.
        """
        since = self._since
        return (
            since is not None
            and now.mono_us - since.mono_us < self._trusted_us
            and now.wall_us - since.wall_us < self._trusted_us
            and now.device_us - since.device_us < self._trusted_us
        )

    def is_entry_dropped(self, now_us: int, dirty_index: int, commit_index: int) -> bool:
        """True if a new leader seems to have dropped the log entry at `dirty_index`, which stays uncommitted.

        That entry is the last write of leased keys that this replica has seen. Those keys are not read locally until
        its index executes, and an idle log never gets there. The caller then gives up local reads until the next epoch.
        A wrong guess therefore costs only latency.
        """
        if dirty_index <= commit_index or dirty_index != self._uncommitted[0]:
            self._uncommitted = dirty_index, now_us
        return now_us - self._uncommitted[1] >= DROPPED_LEASES * self._lease_us
