"""Callbacks in virtual time, for the frequent events: arrivals of bytes, and turns of the replicas.

A task of trio for each would take most of the time of a seed.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable
from contextvars import copy_context
from typing import Any, Final, cast

import trio

from epaxos.net.loop import Loop, Turn
from epaxos.runtime.clock import now_us
from epaxos.testing.operations.hosts import PROCESS

TICK_US: Final = 5_000
"""Later times are rounded up to a multiple of this, so that callbacks share a step of trio."""


class Agenda:
    """Makes calls at their times. Those of one time are made in the order of their entry."""

    def __init__(self) -> None:
        self.now_us = 0
        """The time of the last calls."""
        self._calls: list[tuple[int, int, Callable[[], object]]] = []
        self._numbers = itertools.count()
        self._alarm: trio.CancelScope | None = None

    def add(self, due_us: int, call: Callable[[], object]) -> None:
        """Make a call at that time, or as soon as possible with 0."""
        due_us += -due_us % TICK_US
        heapq.heappush(self._calls, (due_us, next(self._numbers), call))
        if self._alarm is not None and due_us / 1e6 < self._alarm.deadline:
            self._alarm.deadline = due_us / 1e6

    async def run(self) -> None:
        """Make the calls until cancelled."""
        calls = self._calls
        while True:
            self._alarm, self.now_us = None, now_us()
            while calls and calls[0][0] <= self.now_us:
                heapq.heappop(calls)[2]()
            with trio.move_on_at(calls[0][0] / 1e6 if calls else math.inf) as self._alarm:
                await trio.sleep_forever()

    async def sleep(self, seconds: float) -> None:
        """As `trio.sleep`."""
        if seconds in (0, math.inf):
            return await trio.sleep_until(seconds)
        lot = trio.lowlevel.ParkingLot()
        self.add(now_us() + math.ceil(seconds * 1e6), lot.unpark_all)
        return await lot.park()

    async def drive(self, loop: Loop, turn: Turn) -> None:
        """Make the turns of a replica: see `loop.DRIVER`."""
        context, failures, failed = copy_context(), list[Exception](), trio.Event()
        process, next_us = PROCESS.get(), math.inf
        """`next_us` is the time of the earliest step that is entered. At -inf the loop has ended."""

        def enter(due_us: int = 0) -> None:
            nonlocal next_us
            if due_us < next_us:
                next_us = due_us
                self.add(due_us, lambda: next_us == due_us and context.run(step))

        def step() -> None:
            nonlocal next_us
            next_us = math.inf
            if self.now_us < process.host.frozen_until_us:
                enter(process.host.frozen_until_us)
                return
            try:
                deadline_s = loop.step(turn)
            except Exception as error:  # noqa: BLE001 (the task of the loop raises it)
                next_us = -math.inf
                failures.append(error)
                failed.set()
            else:
                if deadline_s < math.inf:
                    enter(round(1e6 * max(0, deadline_s)))

        vars(loop)["rouse"] = enter
        loop.is_asleep = True  # only a loop that sleeps is roused, and `enter` never ends that
        enter()
        process.driver = cast(Any, turn).__self__
        try:
            await failed.wait()
        finally:
            next_us, process.driver = -math.inf, None
        raise failures[0]
