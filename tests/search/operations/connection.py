"""A virtual connection between hosts. A task can use it as a stream, and an `Endpoint` is served from the agenda.

The rules of TCP are in `virtual/network.py`. This module is to them what `net/loop.py` is to the kernel.
"""

import sys
from contextvars import Context, copy_context
from typing import Self

import trio

from epaxos.errors import ProtocolError
from epaxos.net.endpoint import Endpoint, Transport
from epaxos.testing.virtual.network import VirtualStream, Wire
from tests.search.operations.agenda import Agenda


class Path(Wire):
    """The way from one host to another."""

    def __init__(self, delay_us: int) -> None:
        super().__init__()
        self.delay_us = delay_us
        self.has_prompt_ends = False
        self.calls: list[Socket] = []
        """The connections that were opened in this direction."""


class Socket(VirtualStream, Transport):
    """One end of a connection."""

    agenda: Agenda
    has_read_end = False
    """True once its endpoint was told of the end of the input."""
    _carried: tuple[Context, Endpoint] | None = None
    _ended: trio.Event | None = None
    _rest = b""
    """The input that was read before the endpoint came."""
    _unsent = b""
    """The output of the endpoint that the window has not taken."""
    _is_held = False
    _is_woken = False
    _why = ""

    @property
    def socket(self) -> Self:
        """As `trio.SocketStream.socket`."""
        return self

    @property
    def endpoint(self) -> Endpoint | None:
        """The endpoint that it carries, until the connection ends."""
        return self._carried and self._carried[1]

    @property
    def is_backed_up(self) -> bool:
        """True while it sends output that its endpoint gave it before the window was full."""
        return bool(self._unsent)

    def setsockopt(self, level: int, option: int, value: int) -> None:
        """As that of a socket. No option has an effect."""

    def close(self) -> None:
        """As `VirtualStream.close`."""
        super().close()
        self.end()

    async def carry(self, endpoint: Endpoint, rest: bytes = b"") -> str:
        """As `endpoint.carry`."""
        endpoint.transport = self
        if self._closed:  # its process was killed
            return self._why
        self._rest = rest
        self._carried = copy_context(), endpoint
        self._ended = trio.Event()
        self._into.wake_receiver = lambda due_us: self.agenda.add(due_us, self._deliver)
        self._out.wake_sender = self._on_room
        try:
            for due_us in 0, *self._into.arrivals_us():
                self._into.wake_receiver(due_us)
            self.wake()
            await self._ended.wait()
        finally:
            self._carried = None
        return self._why

    def wake(self, *, urgent: bool = True) -> None:
        """As `Transport.wake`."""
        if not self._is_woken:
            self._is_woken = True
            self.agenda.add(0, self._flush)

    def hold(self) -> None:
        """As `Transport.hold`."""
        self._is_held = True

    def resume(self) -> None:
        """As `Transport.resume`."""
        if self._is_held:
            self._is_held = False
            self.agenda.add(0, self._deliver)

    def end(self, why: str = "") -> None:
        """As `Transport.end`."""
        self._carried = None
        self._why = self._why or why
        if self._ended is not None:
            self._ended.set()

    def _on_room(self, due_us: int) -> None:
        if self._unsent or due_us:
            self.agenda.add(due_us, self.wake)

    def _deliver(self) -> None:
        if self._carried is not None and not self.agenda.postpones(self._carried[0], self._deliver):
            self._carried[0].run(self._feed, self._carried[1])

    def _feed(self, endpoint: Endpoint) -> None:
        try:
            self._into.check()
            while self._carried and not (self._is_held or self.has_read_end):
                data = self._rest or self._into.take(sys.maxsize, self.agenda.now_us)
                self._rest = b""
                if data is None:
                    return
                self.has_read_end = not data
                endpoint.received(data) if data else endpoint.input_ended()
        except ProtocolError as error:
            self.end(str(error))
        except trio.BrokenResourceError:
            self._break()

    def _flush(self) -> None:
        self._is_woken = False
        if self._carried is not None and not self.agenda.postpones(self._carried[0], self.wake):
            self._carried[0].run(self._drain, self._carried[1])

    def _drain(self, endpoint: Endpoint) -> None:
        while self._carried and (data := self._unsent or endpoint.outgoing()):
            try:
                size_bytes = self._out.offer(data)
            except trio.BrokenResourceError:
                self._break()
                return
            self._unsent = data[size_bytes:]
            if not size_bytes:
                return
            endpoint.sent(size_bytes)
        if self._carried and (due_us := endpoint.due_us) is not None:
            self.agenda.add(due_us, self.wake)

    def _break(self) -> None:
        self.end("Connection timed out" if self.is_lost else "Connection reset by peer")
