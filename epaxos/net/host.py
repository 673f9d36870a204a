"""A thread that serves the sockets of a replica itself and runs trio beside them.

As a task of trio, the loop of a replica passes the scheduler at each turn, which costs more than the turn of a lone
command. In a process that only serves, the thread waits for the loop's sockets instead. Trio is its guest: it runs when
a connection begins or ends, a timer of a task is due, or a signal arrives. Everything still happens in one thread.
"""

from __future__ import annotations

import math
import os
import select
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final

import outcome
import trio

from epaxos.net.loop import DRIVER, Loop, Turn


def run(main: Callable[[], Awaitable[object]]) -> None:
    """Run `main` as `trio.run` does; a `Loop` that runs in it has this thread to itself."""
    host = _Host()
    try:
        host.run(main)
    finally:
        host.close()


class _Host:
    """The calls that trio asks for, and the loop that is driven."""

    def __init__(self) -> None:
        self._calls: deque[Callable[[], object]] = deque()
        self._bell: Final = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._loop: Loop | None = None
        self._turn: Turn = lambda: None
        self._ended = trio.Event()
        self._failure: outcome.Error | None = None
        """What ended the driven loop."""
        self._result: outcome.Outcome[Any] | None = None

    def close(self) -> None:
        """Release the descriptor."""
        os.close(self._bell)

    def run(self, main: Callable[[], Awaitable[object]]) -> None:
        """Serve trio and the driven loop in turn until `main` has returned. Raises what it raises."""

        async def guest() -> None:
            DRIVER.set(self.drive)
            await main()

        trio.lowlevel.start_guest_run(
            guest,
            run_sync_soon_threadsafe=self._call_from_thread,
            run_sync_soon_not_threadsafe=self._calls.append,
            done_callback=self._done,
        )
        rings = select.poll()
        rings.register(self._bell, select.POLLIN)
        while self._result is None:
            if self._loop is not None:
                end = outcome.capture(self._serve, self._loop)
                if isinstance(end, outcome.Error):
                    self._loop, self._failure = None, end
                    self._ended.set()
                del end  # as in `drive`
            elif self._calls:
                self._answer()
            else:
                rings.poll()
                self._rung(0)
        self._result.unwrap()

    def _answer(self) -> None:
        """Do what trio has asked for."""
        for _ in range(len(self._calls)):
            self._calls.popleft()()

    def _serve(self, loop: Loop) -> None:
        """Turn after turn, while `loop` is driven. Raises what a turn raises."""
        turn, calls = self._turn, self._calls
        while True:
            if calls:
                self._answer()
                if self._loop is not loop or self._result is not None:
                    return
            deadline_s = loop.step(turn)
            loop.wait(-math.inf if calls else deadline_s)

    async def drive(self, loop: Loop, turn: Turn) -> None:
        """See `loop.DRIVER`."""
        self._ended, self._failure = trio.Event(), None
        with loop.watching(self._bell, self._rung):
            self._loop, self._turn = loop, turn
            try:
                await self._ended.wait()
            finally:
                # The turn and the traceback of a failure hold the replica's state, and the next one loads its own.
                failure, self._failure = self._failure, None
                self._loop, self._turn = None, lambda: None
        if failure is not None:
            failure.unwrap()

    def _call_from_thread(self, call: Callable[[], object]) -> None:
        self._calls.append(call)
        os.eventfd_write(self._bell, 1)

    def _rung(self, events: int) -> None:
        os.eventfd_read(self._bell)

    def _done(self, result: outcome.Outcome[Any]) -> None:
        self._result = result
