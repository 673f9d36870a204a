"""The gap: under load, a replica among far peers leaves time between two passes of admission.

A batch costs every replica several turns and a sync, whatever its size. Suppose that five sites each close one every
millisecond. Messages then wait for processors, and a decision for which the links need 100 ms takes 200. With a batch
every 30 ms, a command waits 15 ms for its batch, and the decision takes little more than 100 again.

The gap grows with two things, and neither needs a baseline that slow disks, loss or a new route could distort:

- The *load*: this replica's undecided batches. That bounds the work which one site causes at the others.
- The *lag*: how late its timers fire. That tells a busy processor from a long link.

No rule of safety depends on the gap.
"""

from __future__ import annotations

from typing import Final

from epaxos.engine.submission import Limits

AGES: Final = 2
"""With `batch_inflight` undecided batches, the gap is `batch_age_us`.

Each further undecided batch adds this many times `batch_age_us`.
"""
LAGS: Final = 20
"""The gap also grows by so many times the lag. A decision waits for a processor at each of its steps."""
GAP_MAX_US: Final = 125_000
"""A longer gap saves hardly any CPU time. During a bulk load, decisions take seconds, and so would the wait."""
ON_TIME_US: Final = 750
"""This much of a timer's delay is not lag. Even an idle system wakes a process only at whole milliseconds."""
LAG_TIMERS: Final = 8
"""The lag is a running mean of about so many timers."""
AHEAD_US: Final = 10_000
"""After a pause, passes may run this far ahead of their gaps. A light load has chance bursts, which need not wait."""


class Gap:
    """The beginning and the length of the present gap."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._lag_us = 0
        self.began_us = 0
        """The time from which the present gap counts. It is at most `AHEAD_US` before the last pass."""

    def woke(self, late_us: int) -> None:
        """Record how late a timer has fired. The lag is capped, or one stall for a snapshot would dominate it."""
        lag_us = min(max(0, late_us - ON_TIME_US), GAP_MAX_US // LAGS)
        self._lag_us += (lag_us - self._lag_us) // LAG_TIMERS

    def length_us(self, batches: int, commands: int) -> int:
        """Return the gap with so many undecided batches and commands. A lone command has none."""
        limits = self._limits
        excess = batches + commands // limits.internal.gap_commands - limits.batch_inflight
        if excess < 0 or not limits.batch_age_us:
            return 0
        return min(GAP_MAX_US, limits.batch_age_us * (1 + AGES * excess) + LAGS * self._lag_us)

    def closed(self, now_us: int, ends_us: int) -> None:
        """Begin the next gap, after a pass that has closed batches. The previous gap was to end at `ends_us`."""
        self.began_us = min(now_us, max(ends_us, self.began_us, now_us - AHEAD_US))
