"""A virtual TCP connection. A task can use it as a stream, and an `Endpoint` is served from the agenda."""

from __future__ import annotations

import sys
from collections import deque
from contextvars import Context, copy_context
from dataclasses import dataclass, field

import trio

from epaxos.errors import ProtocolError
from epaxos.net.endpoint import Endpoint, Transport
from epaxos.runtime.clock import now_us
from epaxos.testing.operations.agenda import Agenda
from epaxos.testing.virtual.network import WINDOW_BYTES, pieces


@dataclass(eq=False)
class Path:
    """The way from one host to another."""

    delay_us: int
    bytes_per_s: int | None = None
    """If set, data arrives in pieces, and an endpoint has at most `WINDOW_BYTES` in flight."""
    is_silent: bool = False
    """True while nothing arrives, and nothing breaks."""
    packet_bytes_max: int = sys.maxsize
    """Larger data never arrives, and so nothing after it in its connection does."""
    is_blocked: bool = False
    """True while connections in this direction are refused."""
    calls: list[Socket] = field(default_factory=list)
    """The connections that were opened in this direction."""


class Socket(trio.abc.Stream, Transport):
    """One end of a connection, which sends on `path`. Sending never waits."""

    other: Socket

    def __init__(self, agenda: Agenda, path: Path) -> None:
        self.socket = self
        """As `trio.SocketStream.socket`."""
        self.window_bytes: int | None = None
        """If set, an endpoint at the other end can send only this much more than was read here."""
        self._unsent = b""
        """The output of the endpoint that this window has not taken."""
        self._agenda = agenda
        self._path = path
        self._arriving: deque[tuple[int, bytes]] = deque()
        """Pairs of the time of arrival and the data. Empty data ends the input."""
        self._free_us = 0
        """The time at which a slow path has taken all data so far."""
        self.is_open = True
        self._is_broken = False
        self._is_held = False
        self._is_woken = False
        self._changed = trio.lowlevel.ParkingLot()
        self._carried: tuple[Context, Endpoint] | None = None
        self._why = ""

    @property
    def endpoint(self) -> Endpoint | None:
        """The endpoint that it carries, until the connection ends."""
        return self._carried and self._carried[1]

    def reset(self) -> None:
        """Break the connection, and lose the data in flight."""
        for end in self, self.other:
            end._is_broken = True
            end.end("Connection reset by peer")

    def lose(self) -> None:
        """Break this end only. The other end keeps the connection, and hears nothing more."""
        self.is_open = False
        self.end("Connection timed out")

    def close(self) -> None:
        """Close this end. Data in flight still arrives."""
        if self.is_open:
            self._send(b"")
            self.is_open = False
            self.end()

    def setsockopt(self, level: int, option: int, value: int) -> None:
        """As that of a socket. No option has an effect."""

    def _send(self, data: bytes) -> None:
        path, sent_us = self._path, now_us()
        for piece in pieces(data, path.bytes_per_s):
            if path.bytes_per_s is not None:
                sent_us = self._free_us = max(sent_us, self._free_us) + len(piece) * 1_000_000 // path.bytes_per_s
            self.other._arriving.append((sent_us + path.delay_us, piece))
            self._agenda.add(sent_us + path.delay_us if path.delay_us or path.bytes_per_s else 0, self.other.deliver)

    def _take(self, at_us: int) -> bytes | None:
        path = self.other._path
        if self._arriving and self._arriving[0][0] <= at_us and not path.is_silent:
            return self._arriving.popleft()[1] if len(self._arriving[0][1]) <= path.packet_bytes_max else None
        return None

    def deliver(self) -> None:
        """Hand on the data that has arrived."""
        if self._carried is None:
            self._changed.unpark_all()
        elif not self._agenda.postpones(self._carried[0], self.deliver):
            self._carried[0].run(self._feed, self._carried[1])

    # -- as a stream

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """As `trio.abc.SendStream`."""
        await self.wait_send_all_might_not_block()
        if data:
            self._send(bytes(data))

    async def wait_send_all_might_not_block(self) -> None:
        """As `trio.abc.SendStream`."""
        await trio.lowlevel.checkpoint()
        self._check()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """As `trio.abc.ReceiveStream`."""
        await trio.lowlevel.checkpoint()
        self._check()
        while (data := self._take(now_us())) is None:
            await self._changed.park()
            self._check()
        if not data or (max_bytes is not None and len(data) > max_bytes):
            self._arriving.appendleft((0, data[max_bytes:]))
        if self.window_bytes is not None:
            self.other.wake()
        return data[:max_bytes]

    async def aclose(self) -> None:
        """As `trio.abc.AsyncResource`."""
        self.close()
        await trio.lowlevel.checkpoint()

    def _check(self) -> None:
        if not self.is_open:
            raise trio.ClosedResourceError("this end was closed")
        if self._is_broken:
            raise trio.BrokenResourceError("Connection reset by peer")

    # -- as the transport of an endpoint

    async def carry(self, endpoint: Endpoint, rest: bytes = b"") -> str:
        """As `endpoint.carry`."""
        endpoint.transport = self
        if rest:
            self._arriving.appendleft((0, rest))
        try:
            if not self._is_broken:
                self._carried = copy_context(), endpoint
                self.resume()
                self.wake()
                await self._changed.park()
        finally:
            self._carried = None
        return self._why

    def wake(self, *, urgent: bool = True) -> None:
        """As `Transport.wake`."""
        if not self._is_woken:
            self._is_woken = True
            self._agenda.add(0, self._flush)

    def hold(self) -> None:
        """As `Transport.hold`."""
        self._is_held = True

    def resume(self) -> None:
        """As `Transport.resume`."""
        self._is_held = False
        self._agenda.add(0, self.deliver)

    def end(self, why: str = "") -> None:
        """As `Transport.end`."""
        self._carried, self._why = None, self._why or why
        self._changed.unpark_all()

    def _feed(self, endpoint: Endpoint) -> None:
        while self._carried and not self._is_held and (data := self._take(self._agenda.now_us)) is not None:
            try:
                endpoint.received(data) if data else endpoint.input_ended()
            except ProtocolError as error:
                self.end(str(error))
        if self.other._unsent or self.other._path.bytes_per_s:
            self.other.wake()

    def _flush(self) -> None:
        self._is_woken = False
        if self._carried is not None and not self._agenda.postpones(self._carried[0], self.wake):
            self._carried[0].run(self._drain, self._carried[1])

    @property
    def _room_bytes(self) -> int:
        if self.window_bytes is None and self.other._path.bytes_per_s is None:
            return sys.maxsize
        window_bytes = WINDOW_BYTES if self.window_bytes is None else self.window_bytes
        return max(0, window_bytes - sum(len(data) for _, data in self._arriving))

    def _drain(self, endpoint: Endpoint) -> None:
        while self._carried and (room := self.other._room_bytes) and (data := self._unsent or endpoint.outgoing()):
            data, self._unsent = data[:room], data[room:]
            self._send(bytes(data))
            endpoint.sent(len(data))
        if self._carried and self.other._room_bytes and (due_us := endpoint.due_us) is not None:
            self._agenda.add(due_us, self.wake)
