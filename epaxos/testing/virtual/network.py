"""A network in memory and virtual time: links that take time, fill, stall, break and refuse.

Every ordered pair of places has a `Wire`. All present and future connections between them share its state. A stream is
like TCP: it cuts data anywhere, holds a bounded amount in flight, makes the sender wait for more, and loses what was in
flight when it breaks. It may also break at one end only, and is then half-open.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

import trio

from epaxos.config import Address, Config
from epaxos.ids import ReplicaId
from epaxos.runtime.clock import now_us

WINDOW_BYTES: Final = 1 << 18
"""The most bytes in flight or waiting for a reader, in one direction of a connection."""
PIECES_PER_S: Final = 10


def pieces(data: bytes, bytes_per_s: int | None) -> list[bytes]:
    """Cut data into the pieces in which a link of this rate delivers it. Its receiver so hears of a long message."""
    if bytes_per_s is None or not data:
        return [data]
    size_bytes = math.ceil(bytes_per_s / PIECES_PER_S)
    return [data[at : at + size_bytes] for at in range(0, len(data), size_bytes)]


class Wire:
    """One direction between two places: its delay, its rate, and whether it works."""

    def __init__(self) -> None:
        self.delay_us = 0
        """The delay from the last byte sent to the last byte received."""
        self.bytes_per_s: int | None = None
        """The rate at which bytes enter it, or None for no limit."""
        self.window_bytes = WINDOW_BYTES
        self.stalled = False
        """True while nothing arrives and nothing breaks. Sent data waits."""
        self.cut = False
        """True while connections are broken and new ones are refused."""
        self.pipes: dict[_Pipe, None] = {}
        """The open connections, oldest first."""

    def stall(self) -> None:
        """Let nothing arrive from now on."""
        self.stalled = True

    def flow(self) -> None:
        """Let everything that was stalled arrive."""
        self.stalled = False
        for pipe in self.pipes:
            pipe.changed.unpark_all()

    def reset(self) -> int:
        """Break every connection and lose what was in flight. Returns the number of connections."""
        pipes, self.pipes = self.pipes, {}
        for pipe in pipes:
            pipe.reset()
        return len(pipes)


class _Pipe:
    """One direction of one connection."""

    def __init__(self, wire: Wire) -> None:
        self.wire = wire
        self.changed = trio.lowlevel.ParkingLot()
        self.broken = False
        self.ended = False
        """True once the sender has closed. Data in flight still arrives."""
        self.has_sender = self.has_receiver = True
        """False once that end has lost the connection. The other end is not told, and nothing arrives any more."""
        self._chunks: deque[tuple[int, bytes]] = deque()
        """(time of arrival, bytes), in order."""
        self._held_bytes = 0
        self._free_us = 0
        """When the wire has taken everything sent so far."""
        wire.pipes[self] = None

    def reset(self) -> None:
        """Tell both ends that the connection is broken."""
        self.broken = True
        self._chunks.clear()
        self.wire.pipes.pop(self, None)
        self.changed.unpark_all()

    def end(self) -> None:
        """End the data of the sender."""
        self.ended = True
        self.changed.unpark_all()

    async def send(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint()
        at = 0
        while at < len(data):
            # Never put a little into a window that is nearly full. Pieces would become ever smaller.
            fits_bytes = self.wire.window_bytes - min(len(data) - at, self.wire.window_bytes // 4)
            while self.has_sender and not self.broken and not self.ended and self._held_bytes > fits_bytes:
                await self.changed.park()
            if self.ended:
                raise trio.ClosedResourceError("this end was closed")
            if self.broken or not self.has_sender:
                raise trio.BrokenResourceError("the connection is broken")
            chunk = bytes(data[at : at + self.wire.window_bytes - self._held_bytes])
            at += len(chunk)
            for piece in pieces(chunk, self.wire.bytes_per_s):
                self._put(piece)

    def _put(self, chunk: bytes) -> None:
        now = now_us()
        if self.wire.bytes_per_s is not None:
            self._free_us = max(self._free_us, now) + math.ceil(len(chunk) * 1_000_000 / self.wire.bytes_per_s)
            now = self._free_us
        earliest_us = self._chunks[-1][0] if self._chunks else 0
        self._chunks.append((max(now + self.wire.delay_us, earliest_us), chunk))
        self._held_bytes += len(chunk)
        self.changed.unpark_all()

    async def receive(self, max_bytes: int) -> bytes:
        await trio.lowlevel.checkpoint()
        while True:
            if self.broken or not self.has_receiver:
                raise trio.BrokenResourceError("the connection is broken")
            due_us = self._chunks[0][0] if self._chunks and self.has_sender and not self.wire.stalled else None
            if due_us is not None and due_us <= now_us():
                return self._take(max_bytes)
            if self.ended and self.has_sender and not self._chunks:
                self.wire.pipes.pop(self, None)
                return b""
            with trio.move_on_at(math.inf if due_us is None else due_us / 1e6):
                await self.changed.park()

    def _take(self, max_bytes: int) -> bytes:
        due_us, chunk = self._chunks.popleft()
        if len(chunk) > max_bytes:
            self._chunks.appendleft((due_us, chunk[max_bytes:]))
            chunk = chunk[:max_bytes]
        self._held_bytes -= len(chunk)
        self.changed.unpark_all()
        return chunk


class VirtualStream(trio.abc.Stream):
    """One end of a connection."""

    def __init__(self, out: _Pipe, into: _Pipe) -> None:
        self._out = out
        self._into = into
        self._closed = False
        self._sending = False
        self._receiving = False

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """As `trio.abc.SendStream`. Waits while the window is full."""
        self._check_open()
        if self._sending:
            raise trio.BusyResourceError("another task is sending")
        self._sending = True
        try:
            await self._out.send(data)
        finally:
            self._sending = False

    async def wait_send_all_might_not_block(self) -> None:
        """As `trio.abc.SendStream`."""
        self._check_open()
        await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """As `trio.abc.ReceiveStream`."""
        self._check_open()
        if self._receiving:
            raise trio.BusyResourceError("another task is receiving")
        self._receiving = True
        try:
            data = await self._into.receive(WINDOW_BYTES if max_bytes is None else max_bytes)
        finally:
            self._receiving = False
        self._check_open()
        return data

    async def aclose(self) -> None:
        """As `trio.abc.AsyncResource`. Sent data still arrives. Later data in the other direction breaks the
        connection."""
        if not self._closed:
            self._closed = True
            self._out.end()
            if self._into.has_receiver:
                self._into.reset()
        await trio.lowlevel.checkpoint()

    def lose(self) -> None:
        """Break this end only. The other end keeps the connection, as after a power cut or behind a firewall."""
        self._out.has_sender = self._into.has_receiver = False
        for pipe in self._out, self._into:
            pipe.changed.unpark_all()

    @property
    def is_lost(self) -> bool:
        """True after `lose`."""
        return not self._out.has_sender

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this end was closed")


def stream_pair(there: Wire, back: Wire) -> tuple[VirtualStream, VirtualStream]:
    """Return both ends of a new connection. The first end sends through `there` and receives through `back`."""
    out, into = _Pipe(there), _Pipe(back)
    return VirtualStream(out, into), VirtualStream(into, out)


class _Listener(trio.abc.Listener[trio.abc.Stream]):
    """Takes the connections to one replica."""

    def __init__(self, network: VirtualNetwork, me: ReplicaId) -> None:
        self._network = network
        self._me = me
        self.send, self._receive = trio.open_memory_channel[trio.abc.Stream](math.inf)

    async def accept(self) -> trio.abc.Stream:
        return await self._receive.receive()

    async def aclose(self) -> None:
        self._network.listeners.pop(self._me, None)
        await self._receive.aclose()


class _Endpoint:
    """The network of one replica, a `net.tcp.Network`."""

    def __init__(self, network: VirtualNetwork, me: ReplicaId, file: Config | None) -> None:
        self._network = network
        self._me = me
        self._file = file

    async def listen(self) -> Sequence[trio.abc.Listener[trio.abc.Stream]]:
        await trio.lowlevel.checkpoint()
        return [self._network.listen(self._me)]

    async def dial(self, peer: ReplicaId | Address) -> trio.abc.Stream:
        if self._file is not None and not isinstance(peer, Address):
            peer = self._file.replicas[peer].peer
        return await self._network.dial(self._me, peer)


class VirtualNetwork:
    """The wires between the replicas called `names`, numbered in this order."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = tuple(names)
        self._wires = {pair: Wire() for pair in itertools.permutations(self._names, 2)}
        self.listeners: dict[ReplicaId, _Listener] = {}
        """The replicas that can be reached."""
        self.addresses: dict[Address, ReplicaId] = {}
        self.calls: list[tuple[str, str]] = []
        """Every attempt to connect: (from, to)."""
        self.ends: dict[tuple[str, str], tuple[VirtualStream, VirtualStream]] = {}
        """Both ends of the last connection (from, to), the caller's first."""

    def at(self, me: ReplicaId, file: Config | None = None) -> _Endpoint:
        """Return the network of place `me` for `open_replica`. Without its `file`, that lists the places in order."""
        return _Endpoint(self, me, file)

    def add(self, name: str, address: Address) -> None:
        """Add a place, whose wires have the longest delay so far."""
        delay_us = max((wire.delay_us for wire in self.wires()), default=0)
        for other in self._names:
            self._wires[name, other], self._wires[other, name] = Wire(), Wire()
            self.delay(name, other, us=delay_us)
        self.addresses[address] = len(self._names)
        self._names += (name,)

    def wire(self, source: str, target: str) -> Wire:
        """Return the wire from one replica to another."""
        return self._wires[source, target]

    def wires(self, *names: str) -> Iterable[Wire]:
        """Yield the wires in both directions between any two of `names`, or of all."""
        return [self._wires[pair] for pair in itertools.permutations(names or self._names, 2)]

    def delay(self, *names: str, us: int) -> None:
        """Set the one-way delay between any two of `names`, or of all."""
        for wire in self.wires(*names):
            wire.delay_us = us

    def reset(self, *names: str) -> int:
        """Break the connections between any two of `names`, or of all. Returns the number of broken directions."""
        return sum(wire.reset() for wire in self.wires(*names))

    def cut(self, *names: str) -> None:
        """Break the connections between any two of `names`, or of all, and refuse new ones."""
        for wire in self.wires(*names):
            wire.cut = True
            wire.reset()

    def heal(self) -> None:
        """End all cuts and stalls."""
        for wire in self.wires():
            wire.cut = False
            wire.flow()

    def listen(self, me: ReplicaId) -> _Listener:
        """Let replica `me` be reached from now on."""
        self.listeners[me] = _Listener(self, me)
        return self.listeners[me]

    async def dial(self, me: ReplicaId, peer: ReplicaId | Address) -> VirtualStream:
        """Return a new connection after a round trip. Raises OSError if there is no answer."""
        peer = self.addresses.get(peer, me) if isinstance(peer, Address) else peer
        if peer == me:
            raise ConnectionRefusedError(111, "Connection refused")
        there = self.wire(self._names[me], self._names[peer])
        back = self.wire(self._names[peer], self._names[me])
        self.calls.append((self._names[me], self._names[peer]))
        await trio.sleep_until((now_us() + there.delay_us + back.delay_us) / 1e6)
        if there.stalled or back.stalled:
            await trio.sleep_forever()
        if there.cut or back.cut or peer not in self.listeners:
            raise ConnectionRefusedError(111, "Connection refused")
        mine, theirs = self.ends[self._names[me], self._names[peer]] = stream_pair(there, back)
        self.listeners[peer].send.send_nowait(theirs)
        return mine
