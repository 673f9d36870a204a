"""Tells the two parts of a measured round trip apart: the distance, and the *backlog*.

A ping has a backlog if it waits behind its sender's own bytes, because the sender has put more on the link than the
link carries. The difference matters to timers: a far peer answers if it gets enough time, while a backlog may grow for
as long as the load lasts.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from epaxos.net.outbox import LARGE_BYTES, Outbox

STUCK_BYTES: Final = 1 << 18
"""With more bytes than this in the outbox, the link takes less than it gets."""
DISTANCE_SAMPLES: Final = 64
"""The distance is the shortest of this many round trips. With few, a queue in deep buffers would soon pass for
distance. With all, a route that has become longer and has jitter would pass for a backlog for ever."""
STEADY_SAMPLES: Final = 8
"""Round trips are *steady* if this many in a row differ by at most a quarter."""


class BacklogMeter:
    """Watches the pings of one connection, which sends from `outbox`."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._rtts_us = deque[int](maxlen=STEADY_SAMPLES + 2)
        """The last round trips. The oldest is from before a change to steady ones, since one ping may span that."""
        self._distances_us = deque[int](maxlen=DISTANCE_SAMPLES)
        """The last round trips that may have met no queue. The shortest is the distance."""
        self._samples = 0
        """The number of round trips that `_learn_distance` has judged."""
        self._taken_bytes = outbox.taken_bytes
        """The value of `Outbox.taken_bytes` when the link was last judged."""

    def backlog_us(self, rtt_us: int) -> int:
        """Return the backlog of the ping that was just answered after `rtt_us`.

        The outbox fills only once the buffers of the kernel and the routers are full, and those may hold many seconds.
        Until then an overload shows in longer round trips, while the link has more to carry than pings.
        """
        outbox = self._outbox
        self._rtts_us.append(rtt_us)
        if outbox.queue_bytes <= STUCK_BYTES:
            before_bytes = self._taken_bytes
            self._taken_bytes = outbox.taken_bytes
            if rtt_us <= min(self._distances_us, default=rtt_us):
                self._distances_us.append(rtt_us)
                return 0
            is_idle = outbox.taken_bytes - before_bytes < LARGE_BYTES
            self._learn_distance(rtt_us, is_idle=is_idle)
            if is_idle:
                return 0
        distance_us = min(self._distances_us, default=rtt_us)
        return 0 if _is_within_a_quarter(rtt_us, distance_us) else rtt_us - distance_us

    def _learn_distance(self, rtt_us: int, *, is_idle: bool) -> None:
        """Record a longer round trip as a possible distance, unless it may have waited in a queue that stands still.

        Round trips are steady on a longer route, but also behind a queue that gets as many bytes as it loses. A route
        changes at once, whereas a queue builds up. So under load, steady round trips are the distance at once only
        after a jump. Otherwise few of them are recorded, and they become the distance after some 500 pings.
        """
        recent_us = list(self._rtts_us)[-STEADY_SAMPLES:]
        is_steady = _is_within_a_quarter(max(recent_us), min(recent_us))
        has_jumped = min(recent_us) > 2 * self._rtts_us[0]
        if is_steady and (is_idle or has_jumped):
            self._distances_us.clear()
        self._samples += 1
        if not is_steady or not self._distances_us or self._samples % STEADY_SAMPLES == 0:
            self._distances_us.append(rtt_us)


def _is_within_a_quarter(longer_us: int, shorter_us: int) -> bool:
    return longer_us <= shorter_us * 5 // 4
