"""Tells the two parts of a measured round trip apart: the distance, and the *backlog*.

A ping has a backlog if it waits behind its sender's own bytes, because the sender puts more on the link than the link
carries. A route that has become longer is distance, however busy the link is. The difference matters to timers: a far
peer answers if it gets enough time, while a backlog grows for as long as the load lasts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from epaxos.net.outbox import LARGE_BYTES

STUCK_BYTES: Final = 1 << 18
"""With more bytes than this in the outbox, the link takes less than it gets."""
DISTANCE_SAMPLES: Final = 64
"""The distance is the shortest of this many round trips. With few, a queue in deep buffers would soon pass for distance.
With all, a route that has become longer and has jitter would pass for a backlog for ever."""


class BacklogMeter:
    """Watches the pings of one connection. At most one of them is unanswered."""

    def __init__(self) -> None:
        self._rtts_us = deque[int](maxlen=DISTANCE_SAMPLES)
        """The last round trips that were measured while the outbox was not stuck. The shortest is the distance."""
        self._put_bytes = 0
        self._ahead_bytes = 0
        """The size of the frames between the last two pings. No others can have delayed the last ping."""

    def on_ping(self, put_bytes: int) -> None:
        """Record that a ping was queued, after frames of `put_bytes` in all."""
        self._ahead_bytes = put_bytes - self._put_bytes
        self._put_bytes = put_bytes

    def backlog_us(self, rtts_us: Sequence[int], outbox_bytes: int) -> int:
        """Return the backlog of the ping that was just answered. `rtts_us` has the last round trips, and ends with it.

        The outbox fills only once the buffers of the kernel and the routers are full, and those may hold many seconds.
        Until then an overload shows in round trips that keep changing, while the link has more to carry than pings.
        They grow under the load, and shrink after it. On a longer route they settle.
        """
        is_stuck = outbox_bytes > STUCK_BYTES
        if not is_stuck:
            self._rtts_us.append(rtts_us[-1])
        is_changing = max(rtts_us) > min(rtts_us) * 5 // 4 and self._ahead_bytes >= LARGE_BYTES
        distance_us = min([rtts_us[-1], *self._rtts_us])
        return rtts_us[-1] - distance_us if is_stuck or is_changing else 0
