"""A wide-area network on the loopback: TCP relays with delay, limited bandwidth, partitions and byte counts.

    async with open_wan(matrix, mbit_per_s=200) as wan:
        async with local_cluster(ClusterSpec(names=matrix.sites, directory=directory, wan=wan)) as cluster:
            wan.links["CA", "IR"].cut()

It needs no privileges and no kernel module, and several can run side by side. The relays carry bytes, not packets. So
there is no packet loss and no congestion control, and `connect` succeeds even across a partition. They are tasks of the
caller's event loop: a caller that blocks it delays every link.
"""

from __future__ import annotations

import itertools
import math
import socket
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import trio

from epaxos.runtime.nursery import bare_nursery
from epaxos.runtime.signal import Signal
from epaxos.topology import Matrix

HOST: Final = "127.0.0.1"
BYTES_PER_MBIT: Final = 125_000
QUEUE_S: Final = 0.05
"""The length of a link's queue, in sending time. It keeps the link full while the relay waits for a CPU."""
BURST_S: Final = 0.01
"""The sending time of the most bytes that arrive together."""
BUFFER_BYTES: Final = 1 << 20
"""The bytes of a connection, beyond those on the link, that a relay holds for a receiver that does not read."""

_BROKEN: Final = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)


class Link:
    """One direction between two sites. Its connections share the bandwidth. Delay and bandwidth may be changed."""

    def __init__(self, delay_s: float, mbit_per_s: float) -> None:
        self.delay_s = delay_s
        self.mbit_per_s = mbit_per_s
        self.delivered_bytes = 0
        self._idle_at_s = -math.inf
        self._healed = trio.Event()
        self._healed.set()

    @property
    def is_cut(self) -> bool:
        """True between `cut` and `heal`."""
        return not self._healed.is_set()

    def cut(self) -> None:
        """Deliver nothing until `heal`. Connections stay open and lose no byte, as with TCP."""
        if not self.is_cut:
            self._healed = trio.Event()

    def heal(self) -> None:
        """End a cut."""
        self._healed.set()

    async def wait_healed(self) -> None:
        """Wait while the link is cut."""
        while self.is_cut:
            await self._healed.wait()

    def bytes_in(self, seconds: float) -> int:
        """Return the number of bytes that the link sends in this time."""
        return math.ceil(self.mbit_per_s * BYTES_PER_MBIT * seconds)

    def enqueue(self, size_bytes: int) -> float:
        """Queue bytes for sending. Return the time at which the last of them is sent."""
        self._idle_at_s = max(self._idle_at_s, trio.current_time()) + size_bytes / self.bytes_in(1)
        return self._idle_at_s


class Flow:
    """One direction of one connection, over a link."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._arriving: deque[tuple[float, bytes]] = deque()
        self._sent = Signal()
        self._held_bytes = 0
        self._delivered = trio.Event()

    async def read(self, source: trio.abc.ReceiveStream) -> None:
        """Take the bytes of `source` as fast as the link and the receiver allow, until it ends."""
        link = self._link
        with suppress(*_BROKEN):
            while data := await source.receive_some(min(link.bytes_in(BURST_S), BUFFER_BYTES)):
                await link.wait_healed()
                sent_s = link.enqueue(len(data))
                self._send(sent_s + link.delay_s, bytes(data))
                self._held_bytes += len(data)
                if sent_s - QUEUE_S > trio.current_time():
                    await trio.sleep_until(sent_s - QUEUE_S)
                while self._held_bytes > link.bytes_in(link.delay_s + QUEUE_S) + BUFFER_BYTES:
                    self._delivered = trio.Event()
                    await self._delivered.wait()
        self._send(trio.current_time() + link.delay_s, b"")

    def _send(self, due_s: float, data: bytes) -> None:
        self._arriving.append((due_s, data))
        self._sent.set()

    async def _arrived(self) -> bytes:
        """Return all bytes that are due. Piece by piece, a busy relay would deliver fewer than it reads."""
        arriving = self._arriving
        while not arriving:
            await self._sent.wait()
        await trio.sleep_until(arriving[0][0])
        await self._link.wait_healed()
        pieces, now_s = [arriving.popleft()[1]], trio.current_time()
        while arriving and arriving[0][1] and arriving[0][0] <= now_s:
            pieces.append(arriving.popleft()[1])
        return b"".join(pieces)

    async def write(self, target: trio.abc.SendStream) -> None:
        """Deliver the bytes when they are due. Return when the end of the source has arrived."""
        while data := await self._arrived():
            with suppress(*_BROKEN):  # the opposite flow reports it, after the bytes that it still holds
                await target.send_all(data)
                self._link.delivered_bytes += len(data)
            self._held_bytes -= len(data)
            self._delivered.set()


class Wan:
    """The links between all sites of a matrix. Use `open_wan` to get one."""

    def __init__(self, matrix: Matrix, mbit_per_s: float, nursery: trio.Nursery) -> None:
        self.links = {
            pair: Link(matrix.one_way_us(*pair) / 1e6, mbit_per_s) for pair in itertools.permutations(matrix.sites, 2)
        }
        """(from, to) -> the link."""
        self._nursery = nursery

    def links_of(self, site: str) -> list[Link]:
        """Return the links from and to a site."""
        return [link for pair, link in self.links.items() if site in pair]

    def bytes_to(self, site: str) -> int:
        """Return the bytes that all other sites have delivered to a site."""
        return sum(link.delivered_bytes for (_, to), link in self.links.items() if to == site)

    async def route(self, source: str, target: str, port: int) -> int:
        """Return a new port of the loopback through which the site `source` reaches `port` at the site `target`."""
        (listener,) = await trio.open_tcp_listeners(0, host=HOST)
        # The kernel would otherwise queue many megabytes in front of a slow link.
        listener.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES // 4)
        carry = partial(relay, self.links[source, target], self.links[target, source], port)
        await self._nursery.start(trio.serve_listeners, carry, [listener])
        return int(listener.socket.getsockname()[1])


@asynccontextmanager
async def open_wan(matrix: Matrix, *, mbit_per_s: float) -> AsyncIterator[Wan]:
    """Run links with the delays of a matrix, and this bandwidth in each direction, while the block lasts."""
    async with bare_nursery() as nursery:
        yield Wan(matrix, mbit_per_s, nursery)
        nursery.cancel_scope.cancel()


async def relay(there: Link, back: Link, port: int, caller: trio.SocketStream) -> None:
    """Carry one connection until either end closes it. One that begins in a partition never reaches its target."""

    async def deliver(flow: Flow, target: trio.SocketStream) -> None:
        await flow.write(target)
        nursery.cancel_scope.cancel()

    with suppress(*_BROKEN):
        if there.is_cut or back.is_cut:
            while there.is_cut or back.is_cut:
                with trio.move_on_after(1):  # as TCP's retransmission of a SYN
                    if not await caller.receive_some():
                        return
            return
        await trio.sleep(there.delay_s + back.delay_s)  # TCP's handshake
        async with await trio.open_tcp_stream(HOST, port) as called, trio.open_nursery() as nursery:
            for flow, source, target in ((Flow(there), caller, called), (Flow(back), called, caller)):
                nursery.start_soon(flow.read, source)
                nursery.start_soon(deliver, flow, target)
