"""Paces the writing of a snapshot: faster than the log grows, and at disk speed when the replica is idle.

Say that a state of 1 GB were written at once. Every command would wait for seconds, first for the turn that writes the
state, and then for the sync. So `Checkpoints.write` asks for an allowance in each turn, and steps are small under load.
But the log cannot be compacted before the snapshot is complete, so the steps grow with the rate of writes.
"""

from typing import Final

from epaxos.engine.alarms import Sleeper
from epaxos.engine.submission import Limits, UnthrottleSnapshot
from epaxos.protocols.interface import NEVER

STEP_US: Final = 4_000
"""The time between two steps of `limits.snapshot_step_bytes` while commands execute."""
IDLE_US: Final = 50_000
"""A replica is idle after this time without a command."""
IDLE_STEPS: Final = 16
"""How many steps of `limits.snapshot_step_bytes` one turn writes at disk speed. A command that arrives meanwhile waits
for that turn."""
UNSYNCED_BYTES: Final = 1 << 20
"""Steps wait while this much of the snapshot is not durable. The sync of a command queues behind it."""
UNTHROTTLED_FACTOR: Final = 4
"""The factor by which `UNSYNCED_BYTES` grows while a peer waits for the snapshot. Commands are slower meanwhile."""
LEAD: Final = 2
"""The bytes of snapshot to write for each byte by which the log grows. The first quarter of `limits.checkpoint_bytes`
of growth is a *grace*, and does not count.

So the log grows by at most the grace and half the state while a snapshot is written. Without the grace, all replicas
would write a small state in one burst under a heavy load.
"""
TURN_BYTES_MAX: Final = 8 << 20
"""The most bytes that one turn writes to keep up with `LEAD`. A very large command must not stall the replica."""


class Pace(Sleeper):
    """Decides how much of a snapshot each turn writes."""

    def __init__(self, limits: Limits) -> None:
        self.wake_us = NEVER
        """The time of the next step."""
        self.unthrottled_until_us = 0
        """The time until which a peer or a restore waits for the snapshot, which is then written at disk speed."""
        self.is_fast = False
        """True if the last step was at disk speed. Its records are then written at once, and wait for no other
        records."""
        self._step_bytes = limits.snapshot_step_bytes
        self._grace_bytes = limits.checkpoint_bytes // 4
        self._active_us = 0
        self._logged_bytes = 0
        self._owed_bytes = 0
        """The bytes by which the snapshot is behind `LEAD` times the growth of the log. Negative if it is ahead."""

    def begin(self, logged_bytes: int) -> None:
        """Begin a snapshot at this size of the log."""
        self._logged_bytes = logged_bytes
        self._owed_bytes = -LEAD * self._grace_bytes
        self.wake_us = NEVER

    def unthrottle(self, item: UnthrottleSnapshot) -> None:
        """Write at the speed of the disk until the given time."""
        self.unthrottled_until_us = max(self.unthrottled_until_us, item.until_us)

    def allow(self, now_us: int, logged_bytes: int, unsynced_bytes: int, *, is_active: bool, is_tight: bool) -> int:
        """Return how many bytes to write in this turn. `is_active` says that commands ran in it.

        While the disk `is_tight`, no peer's wait allows more unsynced bytes. The free space is measured only after they
        are stored, so they could take the last of it, and the replica would not start again.
        """
        grown_bytes = logged_bytes - self._logged_bytes
        self._logged_bytes = logged_bytes
        self._owed_bytes += LEAD * grown_bytes
        if is_active:
            self._active_us = now_us
        self.is_fast = now_us < self.unthrottled_until_us or now_us - self._active_us >= IDLE_US
        size_bytes = 0
        scale = UNTHROTTLED_FACTOR if now_us < self.unthrottled_until_us and not is_tight else 1
        if unsynced_bytes >= scale * UNSYNCED_BYTES:
            self.wake_us = NEVER  # the next sync causes a turn
        elif self.wake_us == NEVER or self.wake_us <= now_us:
            size_bytes = self._step_bytes * (IDLE_STEPS if self.is_fast else 1)
            self.wake_us = now_us + (1 if self.is_fast else STEP_US)
        # `_owed_bytes` are written even while steps wait, or the log would outrun the snapshot. A turn writes at most
        # twice what its own commands have added to `_owed_bytes`. So the debt shrinks, and a small command never waits
        # for a large step.
        size_bytes = max(size_bytes, min(self._owed_bytes, 2 * LEAD * grown_bytes))
        return min(size_bytes, max(self._step_bytes, TURN_BYTES_MAX))

    def wrote(self, size_bytes: int) -> None:
        """Count the bytes of a step. A step ends only with a whole piece, so it may exceed its allowance."""
        self._owed_bytes -= size_bytes
