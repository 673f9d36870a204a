"""The wall clock and the monotonic clock of a running replica, in microseconds."""

from __future__ import annotations

import time
from typing import Final

import trio


def _system_us() -> int:
    return time.time_ns() // 1_000


WALL: Final = trio.lowlevel.RunVar("wall", _system_us)
"""What `wall_us` calls. In virtual time it is another clock than the system's."""


def wall_us() -> int:
    """The wall clock, in microseconds since 1970. It may be wrong, and it may jump."""
    return WALL.get()()


def now_us() -> int:
    """The monotonic clock of the running loop, in microseconds: the one that timers, deadlines and delays refer to."""
    return round(trio.current_time() * 1_000_000)
