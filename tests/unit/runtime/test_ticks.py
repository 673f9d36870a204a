"""Periodic tasks wake together, in virtual time."""

import pytest
import trio
from trio.testing import MockClock

from epaxos.runtime.clock import next_tick, now_us

pytestmark = pytest.mark.trio


async def test_tasks_that_start_apart_wake_together_and_never_late(autojump_clock: MockClock) -> None:
    woken_us: dict[float, list[int]] = {}

    async def periodic(start_s: float, every_s: float) -> None:
        await trio.sleep_until(start_s)
        for _ in range(3):
            await next_tick(every_s)
            woken_us.setdefault(start_s, []).append(now_us())

    async with trio.open_nursery() as nursery:
        for start_s, every_s in ((0, 1), (0.9, 1), (0.7, 0.5)):
            nursery.start_soon(periodic, start_s, every_s)
    assert woken_us[0] == woken_us[0.9] == [1_000_000, 2_000_000, 3_000_000]
    assert woken_us[0.7] == [1_000_000, 1_500_000, 2_000_000]


async def test_a_minimum_pause_skips_ticks(autojump_clock: MockClock) -> None:
    await next_tick(0.5, at_least_s=1.2)
    assert now_us() == 1_500_000
