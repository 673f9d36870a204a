"""The loop of a replica: every socket in one epoll, and one task that reads, turns the engine and writes.

A turn reads what has arrived on any socket, calls the engine once, and writes each reply or message with one system
call. So the cost of a turn does not grow with the number of connections, and batches form while a turn runs. A
connection has no task that wakes for its data: `carry` only waits for its end. Streams that are no sockets (in memory)
are moved by tasks of their own, behind the same interface.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import trio

from epaxos.errors import ProtocolError
from epaxos.net.encrypted import TlsStream
from epaxos.net.endpoint import CLOSED, Carrier, Endpoint, carry, reason
from epaxos.net.sockets import read_each, write_each

EVENTS_MAX: Final = 1024
"""Descriptors that are served at once; the others are next."""

READS_MAX: Final = 4
"""How often the loop reads before a turn. What arrives while it reads shares the turn, which costs nearly the same for
one command as for a thousand. A single event is a sign that nothing else is coming."""

CROWD: Final = 256
"""Connections without anything urgent that send in one turn. A message to thousands of clients takes many turns, so it
delays no one else by more than a few milliseconds."""

WAIT_MAX_S: Final = 86_400.0
"""The longest wait at once. The system counts milliseconds in 31 bits, and a session may be idle for longer."""

Turn = Callable[[], int | None]
"""Takes what has arrived; returns when to call it again at the latest, in microseconds."""

DRIVER: Final = trio.lowlevel.RunVar[Callable[["Loop", Turn], Awaitable[None]] | None]("driver", None)
"""Runs the loop instead of its own task: see `host.py`."""


class Loop:
    """Sockets and other descriptors, served by the task that calls `run`."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._handlers: dict[int, Callable[[int], None]] = {}
        """By descriptor: what takes its events."""
        self._sockets: dict[int, _Socket] = {}
        self._clock = trio.lowlevel.current_clock()
        self.talkative: list[_Socket] = []
        """Connections that may have something to send."""
        self.crowd: deque[_Socket] = deque()
        """Connections that have something to send that is not urgent."""
        self.delayed: dict[_Socket, int] = {}
        """Connections that have something to send later, and when."""
        self.is_asleep = False
        self._again = False
        """Something was put behind the last turn."""
        self._events: list[tuple[int, int]] = []
        """What the next step serves."""
        self._bell = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._epoll.register(self._bell, select.EPOLLIN)
        self._handlers[self._bell] = self._rung

    def close(self) -> None:
        """Release the descriptors; nothing is carried any more."""
        self._epoll.close()
        os.close(self._bell)

    def wake(self) -> None:
        """Have a turn run soon. For the tasks of this trio loop, not for threads."""
        self._again = True
        self.rouse()

    def rouse(self) -> None:
        """End the sleep of `run`, if it sleeps."""
        if self.is_asleep:
            self.is_asleep = False
            os.eventfd_write(self._bell, 1)

    def _rung(self, events: int) -> None:
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self._bell)

    async def run(self, turn: Turn) -> None:
        """Turn after turn, with a rest in between in which other tasks run."""
        if (driver := DRIVER.get()) is not None:
            await driver(self, turn)
        while True:
            with trio.CancelScope() as alarm:
                while True:
                    self.wait(-math.inf)
                    alarm.deadline = self.step(turn)
                    if alarm.deadline == -math.inf:
                        await trio.lowlevel.checkpoint()
                        continue
                    self.is_asleep = True
                    try:
                        await trio.lowlevel.wait_readable(self._epoll)
                    finally:
                        self.is_asleep = False

    def wait(self, deadline_s: float) -> None:
        """Wait for something to read or write, for the next `step`. Return at `deadline_s` or sooner."""
        wait_s = deadline_s - self._clock.current_time()
        self._events = self._epoll.poll(0 if wait_s < 0 else min(WAIT_MAX_S, wait_s), EVENTS_MAX)

    def step(self, turn: Turn) -> float:
        """Take what has arrived, call `turn` and send. Return when to go on at the latest: -inf is now."""
        self._serve()
        wake_us = turn()
        due_us = self._send() if self.talkative or self.crowd or self.delayed else None
        if self.talkative or self.crowd or self._again:
            return -math.inf
        if due_us is not None and (wake_us is None or due_us < wake_us):
            wake_us = due_us
        return math.inf if wake_us is None else wake_us / 1e6

    def _serve(self) -> None:
        """Hand on what has arrived, until there is nothing more, or `READS_MAX` times. The caller takes all of it."""
        for _ in range(READS_MAX):
            if not self._events:
                break
            readable = []
            for fd, events in self._events:
                socket = self._sockets.get(fd)
                if socket is not None:
                    if events == select.EPOLLIN or socket.notice(events):
                        readable.append(socket)
                elif fd in self._handlers:  # an event before it may have ended it
                    self._handlers[fd](events)
            if readable:
                for at, data in enumerate(read_each(readable)):
                    readable[at].take(data)
            self._events = self._epoll.poll(0, EVENTS_MAX) if len(self._events) > 1 else []
        self._again = False

    def _send(self) -> int | None:
        """Let every connection send that has something to; return when the next one will have."""
        if self.delayed:
            self.talkative += self.delayed
            self.delayed.clear()
        talkative, self.talkative = self.talkative, []
        for _ in range(min(CROWD, len(self.crowd)) if self.crowd else 0):
            talkative.append(self.crowd.popleft())
            talkative[-1].leave_crowd()
        sending = list(dict.fromkeys(talkative)) if len(talkative) > 1 else talkative
        while sending := [socket for socket in sending if socket.fetch()]:
            results = write_each(sending)
            sending = [socket for at, socket in enumerate(sending) if socket.wrote(results[at])]
        return min(self.delayed.values()) if self.delayed else None

    @contextlib.contextmanager
    def watching(self, fd: int, handler: Callable[[int], None]) -> Iterator[None]:
        """Call `handler` with the events of a descriptor while the block lasts, when there is something to read."""
        self._epoll.register(fd, select.EPOLLIN)
        self._handlers[fd] = handler
        try:
            yield
        finally:
            del self._handlers[fd]
            self._epoll.unregister(fd)

    def forget(self, socket: _Socket) -> None:
        """Serve a socket no more."""
        del self._sockets[socket.fd]
        self.delayed.pop(socket, None)
        self._epoll.unregister(socket.fd)

    def expect(self, fd: int, events: int) -> None:
        """Change which events of a descriptor are of interest."""
        self._epoll.modify(fd, events)

    async def carry(self, stream: trio.abc.Stream, endpoint: Endpoint, rest: bytes = b"") -> str:
        """As `endpoint.carry`."""
        if isinstance(stream, TlsStream):
            return await stream.carry(self.carry, endpoint, rest)
        if not isinstance(stream, trio.SocketStream):
            return await carry(stream, endpoint, rest)
        socket = endpoint.carrier = _Socket(self, stream.socket.fileno(), endpoint)
        self._epoll.register(socket.fd, select.EPOLLIN)
        self._sockets[socket.fd] = socket
        try:
            if rest:
                socket.take(rest)
            socket.wake()
            await socket.ended.wait()
        finally:
            socket.end()
        return socket.why


class _Socket(Carrier):
    """One connected socket."""

    __slots__ = (
        "ended", "endpoint", "fd", "unsent", "why", "_crowded", "_expected", "_loop", "_open", "_woken", "_half_closed",
        "_has_more",
    )  # fmt: skip

    def __init__(self, loop: Loop, fd: int, endpoint: Endpoint) -> None:
        self.fd = fd
        self.ended = trio.Event()
        self.why = ""
        self._loop = loop
        self.endpoint = endpoint
        self._expected = select.EPOLLIN
        self._open = True
        self._half_closed = False
        self.unsent: bytes | memoryview = b""
        """What the endpoint gave and the system has not taken yet."""
        self._has_more = True
        self._woken = False
        self._crowded = False
        """True if it stands in the crowd."""

    def wake(self, *, urgent: bool = True) -> None:
        """As `Carrier.wake`."""
        if self._woken or (self._crowded and not urgent):
            return
        if urgent:
            self._woken = True
            self._loop.talkative.append(self)
        else:
            self._crowded = True
            self._loop.crowd.append(self)
        if self._loop.is_asleep:
            self._loop.rouse()

    def leave_crowd(self) -> None:
        """Take note that it sends now."""
        self._crowded = False

    def hold(self) -> None:
        """As `Carrier.hold`."""
        self._expect(self._expected & ~select.EPOLLIN)

    def resume(self) -> None:
        """As `Carrier.resume`."""
        if not self._expected & select.EPOLLIN and not self._half_closed:
            self._expect(self._expected | select.EPOLLIN)

    def end(self, why: str = "") -> None:
        """As `Carrier.end`."""
        if self._open:
            self._open = False
            self.why = why
            self.unsent = b""  # a socket and its endpoint form a cycle, which may wait long for the collector
            self._loop.forget(self)  # at once: its end would wake the loop until the waiting task has run
            self.ended.set()

    def _expect(self, events: int) -> None:
        if events != self._expected and self._open:
            self._expected = events
            self._loop.expect(self.fd, events)

    def notice(self, events: int) -> bool:
        """Take note that the system has room, or something to read, or an error. Return True for the last two."""
        if events & select.EPOLLOUT:
            self._expect(self._expected & ~select.EPOLLOUT)
            self.wake()
        return bool(events & ~select.EPOLLOUT)  # also for one that is held: nothing can be sent on a broken one

    def take(self, data: bytes | OSError) -> None:
        """Hand on the result of a read."""
        if not self._open:
            return
        if not isinstance(data, bytes):
            if not isinstance(data, BlockingIOError):
                self.end(reason(data))
        elif not data:
            self._end_input()
        else:
            try:
                self.endpoint.received(data)
            except ProtocolError as error:
                self.end(reason(error))

    def _end_input(self) -> None:
        if self._half_closed:  # only a broken connection is reported again
            self.end(CLOSED)
        else:
            self._half_closed = True
            self.hold()
            self.endpoint.input_ended()

    def fetch(self) -> bool:
        """Ask the endpoint for bytes, unless some are left. Return True if there are any to write."""
        self._woken, self._has_more = False, True  # it may have woken while the system took nothing
        if self._open and not self.unsent:
            self.unsent = self.endpoint.outgoing()
            self._has_more = self.endpoint.has_more
            if not self.unsent and self._open and (due_us := self.endpoint.due_us) is not None:
                self._loop.delayed[self] = due_us
        return self._open and len(self.unsent) > 0

    def wrote(self, result: int | OSError) -> bool:
        """Take the result of a write. Return True if there may be more, and the system may take it."""
        if isinstance(result, int):
            has_rest = result < len(self.unsent)
            self.unsent = memoryview(self.unsent)[result:] if has_rest else b""
            self.endpoint.sent(result)
            return has_rest or self._has_more
        if isinstance(result, BlockingIOError):
            self._expect(self._expected | select.EPOLLOUT)
        else:
            self.end(reason(result))
        return False
