"""The time that this replica's write batches take, and whether its disk lags behind those of its peers.

`Engine` reports each write batch and each acknowledgement. `Preflight` sends the time to the peers, and compares it
with theirs. The result only tells clients to go elsewhere: the replica still votes and serves.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

SLOW_US: Final = 500_000
"""A disk is slow if its last `SAMPLES` writes each took longer."""
SAMPLES: Final = 3
"""One stall delays two writes at most: the one in progress, and those that have queued behind it."""
FASTER: Final = 3
"""A peer is faster if its writes take this many times less. On equal disks a write lasts one sync or two."""
STALE_US: Final = 30_000_000
"""The time for which a measurement counts while nothing is written."""


class WriteTimes:
    """Measures the time from a write batch to its acknowledgement."""

    def __init__(self) -> None:
        self._pending: deque[tuple[int, int]] = deque()
        """The number and the monotonic time of each write batch that is not durable yet."""
        self._took_us = deque[int](maxlen=SAMPLES)
        """For each of the last acknowledgements, the time that its newest write batch took."""
        self._measured_us = 0

    def on_write(self, number: int, now_us: int) -> None:
        """Record that a write batch goes to the disk."""
        self._pending.append((number, now_us))

    def on_durable(self, number: int, now_us: int) -> None:
        """Record that the write batches up to this number are durable."""
        pending, began_us = self._pending, None
        while pending and pending[0][0] <= number:
            began_us = pending.popleft()[1]
        if began_us is not None:
            self._took_us.append(now_us - began_us)
            self._measured_us = now_us

    @property
    def longest_us(self) -> int | None:
        """The longest of the last writes, or None before the first. Peers compare their disks with it."""
        return max(self._took_us, default=None)

    def lag_us(self, peers_us: Iterable[int], needed: int, now_us: int) -> int:
        """Return the time of a write if this disk is slow and `needed` of the peers' are faster. Otherwise return 0.

        Where too few are faster, no replica lags: its clients would gain nothing elsewhere.
        """
        took_us = min(self._took_us) if len(self._took_us) == SAMPLES else 0
        if took_us <= SLOW_US or now_us - self._measured_us > STALE_US:
            return 0
        return took_us if sum(FASTER * us < took_us for us in peers_us) >= needed else 0
