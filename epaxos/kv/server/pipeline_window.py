"""Bounds the bytes that a pipeline has in flight by the rate at which its commands are answered.

A command's deadline begins when the connection takes it. If `redis-cli --pipe` could have a thousand values of 50 kB in
flight on a link of 2.5 MB/s, the last of them would need 20 s, and fail. So a connection takes its input in *parts*,
and stops reading while its window is full. TCP then stops the client, whose later commands have no deadline yet.

The window is one batch, plus the parts that were both taken and answered within the *horizon*, a tenth of the timeout.
It doubles with each round trip while replies come at once, and settles where they take about half of the horizon.
Replies wait for the links and for the disks, so the window follows whichever is slowest.
"""

from collections import deque
from typing import ClassVar, Final

from epaxos.kv.server.pending import Canceller, Outlet, Pending
from epaxos.node.config.limits import LimitsConfig

PART_BYTES: Final = 1 << 15
"""The least input that forms a part. A connection may always have one part in flight."""
_HORIZONS_IN_TIMEOUT: Final = 10
_WINDOWS_IN_QUEUE: Final = 4
"""All windows together fill at most a quarter of `limits.pending_bytes`, so that other clients find room."""


class Pipelines:
    """Counts the connections of a replica that have parts in flight. They share the first batch, and the maximum."""

    def __init__(self) -> None:
        self.count = 0


class PipelineWindow:
    """The parts of one connection."""

    __slots__ = ("_answered", "_answered_bytes", "_in_flight_bytes", "_pipelines")

    def __init__(self, pipelines: Pipelines) -> None:
        self._pipelines = pipelines
        self._in_flight_bytes = self._answered_bytes = 0
        self._answered: deque[tuple[int, int]] = deque()
        """The time at which each answered part was taken, and its size. `is_full` drops those beyond the horizon."""

    def is_full(self, now_us: int, limits: LimitsConfig) -> bool:
        """True if the next part must wait for replies."""
        since_us = now_us - limits.request_timeout_ms * 1_000 // _HORIZONS_IN_TIMEOUT
        while self._answered and self._answered[0][0] < since_us:
            self._answered_bytes -= self._answered.popleft()[1]
        if not self._in_flight_bytes:
            return False
        sharers = self._pipelines.count
        wanted = limits.batch_bytes // sharers + self._answered_bytes
        return self._in_flight_bytes >= min(wanted, limits.pending_bytes // _WINDOWS_IN_QUEUE // sharers)

    def enter(self, size_bytes: int) -> None:
        """Count a part whose commands are all taken."""
        self._pipelines.count += not self._in_flight_bytes
        self._in_flight_bytes += size_bytes

    def leave(self, taken_us: int, size_bytes: int) -> None:
        """Count a part whose commands are all answered."""
        self._in_flight_bytes -= size_bytes
        self._pipelines.count -= not self._in_flight_bytes
        self._answered.append((taken_us, size_bytes))
        self._answered_bytes += size_bytes


class EndOfPart(Pending):
    """Stands after a part among the pending replies, so that the commands themselves need no bookkeeping."""

    __slots__ = ("_size_bytes", "_taken_us", "_window")

    says_state: ClassVar[bool] = False

    def __init__(self, connection: Outlet, window: PipelineWindow, taken_us: int, size_bytes: int) -> None:
        super().__init__(connection, 0, 0)
        self._window, self._taken_us, self._size_bytes = window, taken_us, size_bytes
        window.enter(size_bytes)

    def take(self, parts: list[bytes]) -> int:
        """See `Pending.take`. All replies before this one are there."""
        self._window.leave(self._taken_us, self._size_bytes)
        return 0

    def leave(self, dispatcher: Canceller) -> None:
        """See `Pending.leave`."""
        self._window.leave(self._taken_us, self._size_bytes)
