"""Connections without input and output: an `Endpoint` takes bytes and gives bytes, and a carrier moves them.

The rules of a connection (parsing, order of replies, bounds) stand in its endpoint, which never waits. `carry` moves
the bytes of any trio stream, with one task for each direction. `net/loop.py` moves those of all sockets of a replica at
once, which is what a real replica does.
"""

from __future__ import annotations

import abc
import contextlib
from typing import Final, Protocol as Interface

import trio

from epaxos.errors import ProtocolError
from epaxos.runtime.signal import Signal

READ_BYTES: Final = 1 << 16
"""The most that is read from a connection at once."""
PIECE_BYTES: Final = 1 << 16
"""The most that is written at once. A peer that takes one piece within its time limit is alive."""
CLOSED: Final = "closed by the other end"
"""Why a connection ended that the other end has closed in order."""

BROKEN: Final = (OSError, trio.BrokenResourceError, trio.ClosedResourceError, ProtocolError)
"""How a connection ends by itself. Anything else is an error of this program."""


class Carrier(abc.ABC):
    """What an endpoint may ask of the connection under it."""

    @abc.abstractmethod
    def wake(self, *, urgent: bool = True) -> None:
        """Ask the endpoint soon what it has to send. If it is not urgent, other connections may go first."""

    @abc.abstractmethod
    def hold(self) -> None:
        """Read no more before `resume`: the system stops the other end when its buffers are full."""

    @abc.abstractmethod
    def resume(self) -> None:
        """Read again."""

    @abc.abstractmethod
    def end(self, why: str = "") -> None:
        """Close the connection. What has not been sent is lost."""


class _Unconnected(Carrier):
    """Of an endpoint that is not carried yet."""

    def wake(self, *, urgent: bool = True) -> None:
        """As `Carrier.wake`."""

    def hold(self) -> None:
        """As `Carrier.hold`."""

    def resume(self) -> None:
        """As `Carrier.resume`."""

    def end(self, why: str = "") -> None:
        """As `Carrier.end`."""


class Endpoint(abc.ABC):
    """One end of a connection. Its methods are called by one task and never wait."""

    carrier: Carrier = _Unconnected()
    """Set when the connection is carried, which begins with `outgoing`."""
    read_bytes = READ_BYTES
    """How much the next read may bring. An endpoint raises it in the middle of a large frame."""
    has_more = True
    """False if `outgoing` has given all that there is. It is then not asked again before the next `Carrier.wake`."""

    @abc.abstractmethod
    def received(self, data: bytes) -> None:
        """Take bytes, in order. Raises ProtocolError when the connection must end."""

    @abc.abstractmethod
    def outgoing(self) -> bytes:
        """Return what can be sent now; empty when there is nothing. It is sent before this is called again."""

    def input_ended(self) -> None:
        """Handle the end of the input. The other end may still read; by default the connection ends."""
        self.carrier.end(CLOSED)

    def sent(self, size_bytes: int) -> None:  # noqa: B027
        """The system took so many further bytes of what `outgoing` gave."""

    @property
    def due_us(self) -> int | None:
        """When `outgoing` will have more although nothing happens; None: never."""
        return None


def reason(error: Exception) -> str:
    """Why a connection ended, in a few words."""
    if isinstance(error, trio.TooSlowError):
        return "no answer in time"
    cause = error.__cause__ if isinstance(error, trio.BrokenResourceError) else error
    if isinstance(cause, OSError) and cause.strerror:
        return cause.strerror
    return str(error) or type(error).__name__


class Carry(Interface):
    """What moves the bytes of an endpoint: `carry`, or `Loop.carry`."""

    async def __call__(self, stream: trio.abc.Stream, endpoint: Endpoint, rest: bytes = b"") -> str: ...


async def carry(stream: trio.abc.Stream, endpoint: Endpoint, rest: bytes = b"") -> str:
    """Move the bytes of `endpoint` over `stream` until the connection ends; return why it did.

    `rest` was received before. The stream stays open: it is the caller's.
    """
    carrier = endpoint.carrier = _Tasks()
    with carrier.scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(carrier.read, stream, endpoint, rest)
            nursery.start_soon(carrier.write, stream, endpoint)
    return carrier.why


class _Tasks(Carrier):
    """A task that reads and one that writes."""

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self.why = ""
        self._work = Signal()
        self._reading = trio.Event()
        self._reading.set()

    def wake(self, *, urgent: bool = True) -> None:
        """As `Carrier.wake`."""
        self._work.set()

    def hold(self) -> None:
        """As `Carrier.hold`."""
        if self._reading.is_set():
            self._reading = trio.Event()

    def resume(self) -> None:
        """As `Carrier.resume`."""
        self._reading.set()

    def end(self, why: str = "") -> None:
        """As `Carrier.end`."""
        if not self.scope.cancel_called:
            self.why = why
            self.scope.cancel()

    async def read(self, stream: trio.abc.Stream, endpoint: Endpoint, rest: bytes) -> None:
        """Hand on what arrives."""
        try:
            data: bytes | bytearray = rest or await stream.receive_some(READ_BYTES)
            while data:
                endpoint.received(bytes(data))
                await self._reading.wait()
                data = await stream.receive_some(READ_BYTES)
            endpoint.input_ended()
        except BROKEN as error:
            self.end(reason(error))

    async def write(self, stream: trio.abc.Stream, endpoint: Endpoint) -> None:
        """Send what there is to send, as it becomes due."""
        try:
            while True:
                data = memoryview(endpoint.outgoing())
                for at in range(0, len(data), PIECE_BYTES):
                    piece = data[at : at + PIECE_BYTES]
                    await stream.send_all(piece)
                    endpoint.sent(len(piece))
                if not data:
                    due_us = endpoint.due_us
                    with trio.move_on_at(float("inf") if due_us is None else due_us / 1e6):
                        await self._work.wait()
        except BROKEN as error:
            self.end(reason(error))


def remote_address(stream: trio.abc.Stream) -> str:
    """Return the remote host and port of a connection, for messages."""
    if isinstance(stream, trio.SocketStream):
        with contextlib.suppress(OSError):  # it may be gone already
            host, port, *_ = stream.socket.getpeername()
            return f"{host}:{port}"
    return "an unknown address"
