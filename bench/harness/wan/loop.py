"""The event loop of the relay. Trio would cost several times as much, and time its waits only to the millisecond."""

import heapq
import selectors
import socket
import time
from collections.abc import Callable
from itertools import count
from typing import Final

from epaxos.runtime import system

_IDLE_S: Final = 60.0

Call = Callable[[], None]


class Loop:
    """Calls functions when a socket is ready, or at a time."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._calls: dict[socket.socket, dict[int, Call]] = {}
        """A watched socket -> the function for each of its events."""
        self._timers: list[tuple[float, int, Call]] = []
        self._numbers = count()

    def now_s(self) -> float:
        """Return the monotonic time."""
        return time.monotonic()

    def wait(self, within_s: float) -> list[selectors.SelectorKey]:
        """Return the sockets that are ready within this time."""
        return system.select_exactly(self._selector, within_s)

    def at(self, at_s: float, call: Call) -> None:
        """Call a function once, at a time."""
        heapq.heappush(self._timers, (at_s, next(self._numbers), call))

    def on_readable(self, source: socket.socket, call: Call | None) -> None:
        """Call a function whenever a socket may be readable. None ends that."""
        self._watch(source, selectors.EVENT_READ, call)

    def on_writable(self, target: socket.socket, call: Call | None) -> None:
        """Call a function whenever a socket may be writable. None ends that."""
        self._watch(target, selectors.EVENT_WRITE, call)

    def _watch(self, watched: socket.socket, event: int, call: Call | None) -> None:
        calls = self._calls.pop(watched, {})
        if calls:
            self._selector.unregister(watched)
        calls.pop(event, None)
        if call is not None:
            calls[event] = call
        if calls:
            self._calls[watched] = calls
            self._selector.register(watched, sum(calls), calls)

    def close(self, watched: socket.socket) -> None:
        """Close a socket, whether it is watched or not."""
        self.on_readable(watched, None)
        self.on_writable(watched, None)
        watched.close()

    def step(self) -> None:
        """Wait for the next sockets or timers, and call their functions."""
        timers = self._timers
        for key in self.wait(max(0.0, timers[0][0] - self.now_s()) if timers else _IDLE_S):
            for event in tuple(key.data):
                if call := key.data.get(event):  # an earlier call may have closed the socket
                    call()
        while timers and timers[0][0] <= self.now_s():
            heapq.heappop(timers)[2]()
