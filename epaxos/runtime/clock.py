"""The wall clock and the monotonic clock of a running replica, in microseconds.

The node and `net/` read the time here, so that tests can run them in virtual time. The engine reads no clock: the
driver passes both times to each turn.
"""

import time
from typing import Final

import trio


def _system_us() -> int:
    return time.time_ns() // 1_000


WALL: Final = trio.lowlevel.RunVar("wall", _system_us)
"""The function that `wall_us` calls. Tests in virtual time replace it for their trio run."""


def wall_us() -> int:
    """Return the wall-clock time in microseconds since 1970. It may be wrong, and it may jump."""
    return WALL.get()()


def now_us() -> int:
    """Return trio's monotonic time in microseconds. Timers, deadlines and delays refer to this clock."""
    return round(trio.current_time() * 1_000_000)


async def next_tick(every_s: float, *, at_least_s: float = 0.0) -> None:
    """Sleep until the monotonic clock is at the next multiple of `every_s` that is more than `at_least_s` away.

    Periodic tasks sleep here, so that they share one wake-up of the process. The first sleep, and one after a delay,
    may be much shorter than `every_s`. So a pause that must have a minimum length has to say so.
    """
    every_us = round(every_s * 1_000_000)
    ticks = (now_us() + round(at_least_s * 1_000_000)) // every_us
    await trio.sleep_until((ticks + 1) * every_us / 1_000_000)
