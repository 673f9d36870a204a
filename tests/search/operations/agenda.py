"""Callbacks in virtual time, for the frequent events: arrivals of bytes, and turns of the replicas.

A task of trio for each would take most of the time of a seed.
"""

import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final, cast

import trio

from epaxos.net.loop import Loop, Turn
from epaxos.runtime.clock import now_us
from tests.search.operations.hosts import PROCESS, Host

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
        self._frozen: dict[Host, list[Callable[[], object]]] = {}
        """The calls that wait for the end of each host's freeze."""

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

    def freeze(self, host: Host, until_us: int) -> None:
        """Run no turn, task or socket of a host before this time."""
        runner = vars(trio)["_core"]._run.GLOBAL_RUN_CONTEXT.runner  # trio has no public way to hold a task back
        runner.runq = runner.runq if isinstance(runner.runq, _RunQueue) else _RunQueue(runner.runq)
        runner.runq.agenda, host.frozen_until_us = self, until_us
        self._frozen.setdefault(host, [])
        self.add(until_us, lambda: self.thaw(host) if host.frozen_until_us == until_us else None)

    def thaw(self, host: Host) -> None:
        """End the freeze of a host now."""
        host.frozen_until_us = 0
        for call in self._frozen.pop(host, ()):
            call()

    def postpones(self, context: Context, call: Callable[[], object]) -> bool:
        """Return True if the context belongs to a frozen host. The call is then made when the freeze ends."""
        if self._frozen and PROCESS in context and (calls := self._frozen.get(context[PROCESS].host)) is not None:
            calls.append(call)
            return True
        return False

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


class _RunQueue(deque[trio.lowlevel.Task]):
    """Replaces trio's queue of runnable tasks, and keeps the tasks of frozen hosts out of it."""

    agenda: Agenda

    def append(self, task: trio.lowlevel.Task) -> None:
        if not self.agenda.postpones(task.context, partial(self.append, task)):
            super().append(task)
