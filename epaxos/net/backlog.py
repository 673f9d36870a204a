"""Tells the two parts of a measured round trip apart: the distance, and the *backlog*.

A ping has a backlog if it waits behind its sender's own bytes, because the sender puts more on the link than the link
carries. A route that has become longer is distance, however busy the link is. The difference matters to timers: a far
peer answers if it gets enough time, while a backlog grows for as long as the load lasts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from epaxos.net.outbox import LARGE_BYTES, Outbox

STUCK_BYTES: Final = 1 << 18
"""With more bytes than this in the outbox, the link takes less than it gets."""
DISTANCE_SAMPLES: Final = 64
"""The distance is the shortest of this many round trips. With few, a queue in deep buffers would soon pass for
distance. With all, a route that has become longer and has jitter would pass for a backlog for ever."""


class BacklogMeter:
    """Watches the pings of one connection, which sends from `outbox`."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._rtts_us = deque[int](maxlen=DISTANCE_SAMPLES)
        """The last round trips that were measured while the outbox was not stuck. The shortest is the distance."""
        self._taken_bytes = outbox.taken_bytes
        """The value of `Outbox.taken_bytes` when the link was last judged."""

    def backlog_us(self, recent_us: Sequence[int]) -> int:
        """Return the backlog of the ping that was just answered. `recent_us` has the last round trips, its own last.

        The outbox fills only once the buffers of the kernel and the routers are full, and those may hold many seconds.
        Until then an overload shows in round trips that keep changing, while the link has more to carry than pings.
        They grow under the load, and shrink after it. On a longer route they settle.
        """
        outbox = self._outbox
        if outbox.queue_bytes <= STUCK_BYTES:
            self._rtts_us.append(recent_us[-1])
            is_idle = outbox.taken_bytes - self._taken_bytes < LARGE_BYTES
            self._taken_bytes = outbox.taken_bytes
            if is_idle or max(recent_us) <= min(recent_us) * 5 // 4:
                return 0
        return max(0, recent_us[-1] - min(self._rtts_us, default=recent_us[-1]))
