"""A network in memory and virtual time: links that take time, fill, lose, stall, break and refuse.

Every ordered pair of places has a `Wire`. All present and future connections between them share its state. A stream is
like TCP: it cuts data anywhere, holds a bounded amount in flight, makes the sender wait for more, and loses what was in
flight when it breaks. It may also break at one end only, and is then half-open.

This is the one model of TCP for whole replicas. `open_cluster` uses its streams from tasks. The test of operations
serves the same streams from callbacks, which is faster: see `operations/connection.py`.
"""

import itertools
import math
import sys
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Self

import trio

from epaxos.ids import ReplicaId
from epaxos.node.config import Address, Config
from epaxos.runtime.clock import now_us
from epaxos.runtime.system import TCP_INFO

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
        self.is_lost: Callable[[], bool] | None = None
        """Says whether a piece of data is lost. It then comes two round trips late, and holds back the rest."""
        self.window_bytes = WINDOW_BYTES
        self.packet_bytes_max = sys.maxsize
        """Larger data never arrives, and so nothing after it in its connection does."""
        self.has_prompt_ends = True
        """True if the other end learns of a close at once. Otherwise the close travels like data, and a closed end
        answers data with a reset."""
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
            pipe.wake_both()

    def reset(self) -> int:
        """Break every connection and lose what was in flight. Returns the number of connections."""
        pipes, self.pipes = self.pipes, {}
        for pipe in pipes:
            pipe.reset()
        return len(pipes)


def _nobody(due_us: int) -> None:
    pass


class _Pipe:
    """One direction of one connection. `offer` and `take` never wait."""

    def __init__(self, wire: Wire) -> None:
        self.wire = wire
        self.own_window_bytes: int | None = None
        """If set, it takes the place of the wire's window."""
        self.tap: Callable[[bytes], object] | None = None
        self.wake_sender = self.wake_receiver = _nobody
        """For an end without a task. Each gets the time from which a call may succeed, or 0 for now."""
        self.broken = False
        self.ended = False
        """True once the sender has closed. Data in flight still arrives."""
        self.has_sender = self.has_receiver = True
        """False once that end has lost the connection. The other end is not told, and nothing arrives any more."""
        self._changed = trio.lowlevel.ParkingLot()
        self._chunks: deque[tuple[int, bytes]] = deque()
        """(time of arrival, bytes), in order. Empty bytes are a close that travels."""
        self._held_bytes = 0
        self._free_us = 0
        """When the wire has taken everything sent so far."""
        self._lost = 0
        self._is_refused = False
        """True once the receiver has closed."""
        self._reset_us: int | None = None
        """When the sender learns that the receiver has refused data."""
        wire.pipes[self] = None

    def wake_both(self) -> None:
        """Let both ends look at the connection again."""
        self._changed.unpark_all()
        self.wake_sender(0)
        self.wake_receiver(0)

    def reset(self) -> None:
        """Tell both ends that the connection is broken."""
        self.broken = True
        self._chunks.clear()
        self.wire.pipes.pop(self, None)
        self.wake_both()

    def end(self) -> None:
        """End the data of the sender."""
        if not (self.ended or self.wire.has_prompt_ends):
            self._put(b"")
        self.ended = True
        self._changed.unpark_all()

    def refuse(self) -> None:
        """End the reading of the receiver."""
        if self.wire.has_prompt_ends:
            self.reset()
            return
        self._is_refused = True
        self._changed.unpark_all()
        if self._held_bytes and self._chunks:
            self._answer_with_reset(max(self._chunks[0][0], now_us()))

    def _answer_with_reset(self, arrival_us: int) -> None:
        if self._reset_us is None:
            self._reset_us = arrival_us + self.wire.delay_us
            self.wake_sender(self._reset_us)

    @property
    def unacknowledged_bytes(self) -> int:
        """The bytes that have not arrived."""
        if self.wire.stalled or not self.has_receiver:
            return self._held_bytes
        at_us = now_us()
        return sum(len(chunk) for due_us, chunk in self._chunks if due_us > at_us)

    def tcp_info(self) -> bytes:
        """Return what Linux would tell the sender: see `system.tcp_state`."""
        return TCP_INFO.pack(2 * self.wire.delay_us + max(0, self._free_us - now_us()), self._lost, 0, 0)

    def offer(self, data: bytes | bytearray | memoryview) -> int:
        """Send the part of the data that fits into the window, and return its size."""
        if self.ended:
            raise trio.ClosedResourceError("this end was closed")
        is_reset = self._reset_us is not None and self._reset_us <= now_us() and not self.wire.stalled
        if self.broken or is_reset or not self.has_sender:
            raise trio.BrokenResourceError("the connection is broken")
        window_bytes = self.own_window_bytes or self.wire.window_bytes
        # Never put a little into a window that is nearly full. Pieces would become ever smaller.
        if self._held_bytes > window_bytes - min(len(data), window_bytes // 4):
            return 0
        chunk = bytes(data[: window_bytes - self._held_bytes])
        for piece in pieces(chunk, self.wire.bytes_per_s):
            self._put(piece)
        if self.tap is not None:
            self.tap(chunk)
        return len(chunk)

    def _put(self, chunk: bytes) -> None:
        sent_us = now = now_us()
        if self.wire.bytes_per_s is not None:
            self._free_us = max(self._free_us, now) + math.ceil(len(chunk) * 1_000_000 / self.wire.bytes_per_s)
            sent_us = self._free_us
        if self.wire.is_lost is not None and self.wire.is_lost():
            self._lost += 1
            sent_us += 4 * self.wire.delay_us
        due_us = max(sent_us + self.wire.delay_us, self._chunks[-1][0] if self._chunks else 0)
        self._chunks.append((due_us, chunk))
        self._held_bytes += len(chunk)
        if self._is_refused and chunk:
            self._answer_with_reset(due_us)
        if self._changed:
            self._changed.unpark_all()
        self.wake_receiver(due_us if due_us > now else 0)

    @property
    def _due_us(self) -> int | None:
        """When the next chunk arrives, or None if it does not."""
        if not self._chunks or not self.has_sender or self.wire.stalled:
            return None
        due_us, chunk = self._chunks[0]
        return due_us if len(chunk) <= self.wire.packet_bytes_max else None

    def arrivals_us(self) -> list[int]:
        """Return the times at which the data in flight arrives."""
        return [due_us for due_us, _ in self._chunks]

    def check(self) -> None:
        """Raises BrokenResourceError if the receiver knows that the connection is broken."""
        if self.broken or not self.has_receiver:
            raise trio.BrokenResourceError("the connection is broken")

    def take(self, max_bytes: int, at_us: int) -> bytes | None:
        """Return data that has arrived by that time, empty bytes after the last, or None."""
        self.check()
        if self._is_refused:
            raise trio.ClosedResourceError("this end was closed")
        if self.ended and self.has_sender and not self._chunks:
            self.wire.pipes.pop(self, None)
            return b""
        if (due_us := self._due_us) is None or due_us > at_us:
            return None
        _, chunk = self._chunks.popleft()
        if len(chunk) > max_bytes:
            self._chunks.appendleft((due_us, chunk[max_bytes:]))
            chunk = chunk[:max_bytes]
        self._held_bytes -= len(chunk)
        if self._changed:
            self._changed.unpark_all()
        self.wake_sender(0)
        return chunk

    async def send(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint()
        rest = memoryview(data)
        while rest:
            if size_bytes := self.offer(rest):
                rest = rest[size_bytes:]
            else:
                await self._wait(None if self.wire.stalled else self._reset_us)

    async def receive(self, max_bytes: int) -> bytes:
        await trio.lowlevel.checkpoint()
        while (data := self.take(max_bytes, now_us())) is None:
            await self._wait(self._due_us)
        return data

    async def _wait(self, until_us: int | None) -> None:
        if until_us is None:
            await self._changed.park()
            return
        with trio.move_on_at(until_us / 1e6):
            await self._changed.park()


class VirtualStream(trio.abc.Stream):
    """One end of a connection."""

    other: Self
    """The other end."""

    def __init__(self, out: _Pipe, into: _Pipe) -> None:
        self._out = out
        self._into = into
        self._closed = False
        self._sending = False
        self._receiving = False

    @classmethod
    def pair(cls, there: Wire, back: Wire) -> tuple[Self, Self]:
        """Return both ends of a new connection. The first end sends through `there` and receives through `back`."""
        out, into = _Pipe(there), _Pipe(back)
        first, second = cls(out, into), cls(into, out)
        first.other, second.other = second, first
        return first, second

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

    async def send_eof(self) -> None:
        """As `trio.abc.HalfCloseableStream`: close only the sending side."""
        self._check_open()
        self._out.end()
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
        """As `trio.abc.AsyncResource`."""
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """Close this end. Sent data still arrives. Unread or later data in the other direction breaks that one."""
        if not self._closed:
            self._closed = True
            self._out.end()
            if self._into.has_receiver:
                self._into.refuse()

    def reset(self) -> None:
        """Break the connection at both ends, and lose the data in flight."""
        self._out.reset()
        self._into.reset()

    def lose(self) -> None:
        """Break this end only. The other end keeps the connection, as after a power cut or behind a firewall."""
        self._out.has_sender = self._into.has_receiver = False
        for pipe in self._out, self._into:
            pipe.wake_both()

    def getsockopt(self, level: int, option: int, size_bytes: int) -> bytes:
        """As `trio.SocketStream.getsockopt`, for the option `TCP_INFO`."""
        return self._out.tcp_info()

    def tap(self, listener: Callable[[bytes], object]) -> None:
        """Pass all data to `listener` once this end has sent it. A `reset` from there loses that data."""
        self._out.tap = listener

    def set_window(self, size_bytes: int | None) -> None:
        """Let the other end send only this much more than was read here. None stands for the window of the wire."""
        self._into.own_window_bytes = size_bytes

    @property
    def unacknowledged_bytes(self) -> int:
        """The size of the send queue: see `system.unacknowledged_bytes`."""
        return self._out.unacknowledged_bytes

    @property
    def is_lost(self) -> bool:
        """True after `lose`."""
        return not self._out.has_sender

    @property
    def is_open(self) -> bool:
        """True until `close` or `lose`."""
        return not (self._closed or self.is_lost)

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this end was closed")


stream_pair: Final = VirtualStream.pair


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
