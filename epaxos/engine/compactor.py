"""Deletes the compacted log: records of all kinds and all epochs, at one pace.

The *point of compaction* is the place in the log up to which a snapshot has replaced the records.

`Retention` moves the point of compaction in memory. The compactor then writes the record of that point, and begins to
delete. That record must never reach the disk after a deletion. Otherwise a power cut could leave a replica that offers
its consumers and peers batches which it no longer has.

To delete everything at once would make one long write, and every command would wait for it. So the compactor deletes
one instance for each `LOGGED_BYTES` by which the log grows, and `limits.erased_entries` more every `STEP_US`.

An *epoch* is a period with one protocol and one set of voters. The point of compaction may stay in an epoch that has
ended for as long as `limits.log_bytes` takes to fill. If that epoch's records were deleted only once compaction has
passed all of them, the disk would hold twice that limit.
"""

from collections.abc import Callable, Sequence
from typing import Final

from epaxos.engine.alarms import Sleeper
from epaxos.engine.apply.applier import Applier
from epaxos.engine.epochs.history import EpochLog
from epaxos.engine.epochs.position import CheckpointPosition
from epaxos.engine.learner.cleaner import Cleaner
from epaxos.engine.output import Output
from epaxos.internal_limits import InternalLimits
from epaxos.protocols.interface import NEVER, Erases, Order

LOGGED_BYTES: Final = 100
"""One instance is deleted for this many bytes by which the log grows.

No instance takes less, so the disk does not grow while there is something to delete. Say that 250,000 small instances
are compacted, and then a bulk load writes instances of 1 MB. If each of those paid for only a few deletions, the disk
would grow by many gigabytes before the first large instance is deleted.
"""
STEP_US: Final = 100_000
"""The time between two steps of deletion while the log does not grow. They free the disk of an idle or full replica."""
TURN_STEPS_MAX: Final = 16
"""One turn deletes at most this many times `limits.erased_entries` instances, since commands wait for its write."""


class Compactor(Sleeper):
    """The deletions of one replica. After a restart they start over, and find only what is left."""

    def __init__(
        self,
        out: Output,
        epoch_log: EpochLog,
        applier: Applier,
        positions: Sequence[CheckpointPosition],
        erase_running: Callable[[Order, int], bool],
        limits: InternalLimits,
    ) -> None:
        """`positions` are the executed checkpoints in memory, and `erase_running` is `ProtocolRunner.erase`."""
        self._out = out
        self._epoch_log = epoch_log
        self._applier = applier
        self._positions = positions
        self._erase_running = erase_running
        self._step_instances = limits.erased_entries
        self._cleaner = Cleaner(epoch_log, limits.cleaner_bytes)
        self.done = 0
        """The point of compaction, as the number of an SCC, up to which no record is left to delete."""
        self._logged_bytes = 0
        """The size of the log up to which its growth has been matched by deletions (`LOGGED_BYTES`)."""

    def step(self, now_us: int) -> None:
        """Save the deletions that are due. Call it in every turn while `done` is behind the point of compaction."""
        executed = self._applier.executed
        if executed.is_cut and not self._out.turn.scc_sizes and self._awaits_execution():
            self.wake_us = NEVER
            return
        count = self._allowance(now_us, is_new=executed.is_cut or self.wake_us == NEVER)
        if not count:
            return
        gone = executed.gone.sccs
        applied = executed.erase(count)
        self._out.save(applied)
        has_erased = self._erase_instances(gone, count)
        if self._cleaner.done < gone:
            self._out.save(self._cleaner.step(gone, 2 * count))  # an instance has at most two records
        if not applied and not has_erased and self._cleaner.done == gone:
            self.done = gone
            self.wake_us = NEVER

    def _awaits_execution(self) -> bool:
        """True if the running protocol deletes its records by itself, and so begins only when a command executes.

        The compactor then waits for that execution too. If it stored the point of compaction earlier, a restart would
        not give the protocol the event `Compact` again, although the protocol has not stored it.
        """
        return self._epoch_log.current.votes and not isinstance(self._epoch_log.running, Erases)

    def _allowance(self, now_us: int, *, is_new: bool) -> int:
        """Return how many instances this turn may delete. `is_new` says that a compaction has just begun."""
        logged_bytes = self._applier.logged_bytes
        if self.wake_us == NEVER:
            self._logged_bytes = logged_bytes
        count = (logged_bytes - self._logged_bytes) // LOGGED_BYTES
        self._logged_bytes += count * LOGGED_BYTES
        if is_new or self.wake_us <= now_us:
            self.wake_us = now_us + STEP_US
            count += self._step_instances
        return min(count, TURN_STEPS_MAX * self._step_instances)

    def _erase_instances(self, gone: int, count: int) -> bool:
        """Have the protocol of the SCC `gone` delete up to `count` instances. Return whether it had anything to do."""
        epoch_log = self._epoch_log
        epoch = epoch_log.at(gone)
        # After a start, the positions are those of the snapshot, and may begin before the point of compaction.
        position = next((each for each in self._positions if each.sccs == gone), None)
        if position is None or epoch.is_pulled(gone):
            return False
        if epoch is epoch_log.current and epoch.votes:
            return self._erase_running(position.low_watermark, count)
        records = epoch_log.erase(epoch, position.low_watermark, count)
        self._out.save(records)
        return bool(records)
