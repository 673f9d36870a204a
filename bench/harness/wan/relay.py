"""Carries TCP connections over links with a delay and a bandwidth. It runs in the process of `__main__`.

A replica that delays its own messages must wake for each of them, which a real link does not ask of it.
"""

import math
import socket
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Final

from epaxos.bench.harness.cluster import connected_socket
from epaxos.bench.harness.wan.loop import Call, Loop

HOST: Final = "127.0.0.1"
ANY_HOST: Final = "*"
BYTES_PER_MBIT: Final = 125_000
QUEUE_S: Final = 0.05
"""The length of a link's queue, in sending time. It keeps the link full while the relay waits for a CPU."""
BURST_S: Final = 0.01
"""The sending time of the most bytes that arrive together."""
BUFFER_BYTES: Final = 1 << 20
"""The bytes of a connection, beyond those on the link, that the relay holds for a receiver that does not read."""
HELD_BYTES_MAX: Final = 1 << 26
"""The most bytes on the way in one direction of a connection, however wide its link is."""
_RECEIVE_BYTES: Final = 1 << 18
_SYN_AGAIN_S: Final = 1.0


@dataclass
class Link:
    """One direction between two sites."""

    delay_s: float = 0.0
    mbit_per_s: float = math.inf
    is_cut: bool = False
    delivered_bytes: int = 0
    idle_s: float = -math.inf
    """When its queue will be empty."""
    when_healed: set[Call] = field(default_factory=set)

    def bytes_in(self, seconds: float) -> int:
        """Return the number of bytes that the link sends in this time, up to `HELD_BYTES_MAX`."""
        return math.ceil(min(self.mbit_per_s * BYTES_PER_MBIT * seconds, HELD_BYTES_MAX))

    def enqueue(self, size_bytes: int, now_s: float) -> float:
        """Queue bytes for sending. Return the time at which the last of them is sent."""
        self.idle_s = max(self.idle_s, now_s) + size_bytes / (self.mbit_per_s * BYTES_PER_MBIT)
        return self.idle_s


class Flow:
    """One direction of a connection. It calls `ended` when the end of the source has reached the target."""

    def __init__(self, loop: Loop, link: Link, source: socket.socket, target: socket.socket, ended: Call) -> None:
        self._loop = loop
        self._link = link
        self._source = source
        self._target = target
        self._ended = ended
        self._crossing = deque[tuple[float, bytes]]()
        """The pieces on the link, each with the time of its arrival. An empty piece is the end."""
        self._arrived = bytearray()
        """The bytes that have crossed the link, and that the target has not taken yet."""
        self._held_bytes = 0
        self._resume_s = -math.inf
        """When the link's queue has room for the source again."""
        self._is_reading = False
        self._is_writing = False
        self._is_exhausted = False
        self._is_stopped = False
        source.setblocking(False)
        self._listen()

    def stop(self) -> None:
        """Carry nothing more. Its sockets are about to be closed."""
        self._is_stopped = True

    def _listen(self) -> None:
        """Watch the source exactly if the link and the target have room for more."""
        if self._is_stopped:
            return
        link = self._link
        has_room = self._held_bytes <= link.bytes_in(link.delay_s + QUEUE_S) + BUFFER_BYTES
        may_read = has_room and not self._is_exhausted and not link.is_cut and self._resume_s <= self._loop.now_s()
        if link.is_cut:
            link.when_healed.add(self._listen)
        if may_read != self._is_reading:
            self._is_reading = may_read
            self._loop.on_readable(self._source, self._read if may_read else None)

    def _read(self) -> None:
        link, now_s = self._link, self._loop.now_s()
        try:
            data = self._source.recv(min(link.bytes_in(BURST_S), _RECEIVE_BYTES))
        except BlockingIOError:
            return
        except OSError:
            data = b""
        self._is_exhausted = not data
        self._held_bytes += len(data)
        sent_s = link.enqueue(len(data), now_s)
        self._crossing.append((sent_s + link.delay_s, data))
        if len(self._crossing) == 1:
            self._loop.at(sent_s + link.delay_s, self._arrive)
        if sent_s - QUEUE_S > now_s:
            self._resume_s = sent_s - QUEUE_S
            self._loop.at(self._resume_s, self._listen)
        self._listen()

    def _arrive(self) -> None:
        """Deliver all pieces that are due. One by one, a busy relay would deliver fewer than it reads."""
        if self._is_stopped:
            return
        if self._link.is_cut:
            self._link.when_healed.add(self._arrive)
            return
        crossing, now_s = self._crossing, self._loop.now_s()
        while crossing and crossing[0][0] <= now_s:
            self._arrived += crossing.popleft()[1]
        if crossing:
            self._loop.at(crossing[0][0], self._arrive)
        self._write()

    def _write(self) -> None:
        try:
            taken = self._target.send(self._arrived) if self._arrived else 0
            self._link.delivered_bytes += taken
        except BlockingIOError:
            taken = 0
        except OSError:  # the opposite flow reports it, after the bytes that it still holds
            taken = len(self._arrived)
        del self._arrived[:taken]
        self._held_bytes -= taken
        if bool(self._arrived) != self._is_writing:
            self._is_writing = bool(self._arrived)
            self._loop.on_writable(self._target, self._write if self._arrived else None)
        if self._is_exhausted and not self._crossing and not self._arrived:
            with suppress(OSError):
                self._target.shutdown(socket.SHUT_WR)
            self._ended()
        else:
            self._listen()


class _Connection:
    """A caller, and after TCP's handshake its target. One that begins in a partition never reaches its target."""

    def __init__(self, loop: Loop, links: tuple[Link, Link], caller: socket.socket, port: int, closed: Call) -> None:
        self._loop = loop
        self._links = links
        self._closed = closed
        self._sockets = [caller]
        self._flows: list[Flow] = []
        self._open_flows = len(links)
        if any(link.is_cut for link in links):
            self._await_healing()
        else:
            loop.at(loop.now_s() + sum(link.delay_s for link in links), partial(self._connect, port))

    def _await_healing(self) -> None:
        if self._sockets and any(link.is_cut for link in self._links):
            self._loop.on_readable(self._sockets[0], self._discard)
            self._loop.at(self._loop.now_s() + _SYN_AGAIN_S, self._await_healing)
        else:
            self.close()

    def _discard(self) -> None:
        with suppress(OSError):
            if self._sockets[0].recv(_RECEIVE_BYTES):
                return
        self.close()

    def _connect(self, port: int) -> None:
        if not self._sockets:
            return
        try:
            self._sockets.append(connected_socket(HOST, port))
        except OSError:  # the replica does not listen, so its caller is hung up on
            self.close()
            return
        (caller, called), (there, back) = self._sockets, self._links
        self._flows.append(Flow(self._loop, there, caller, called, self._flow_ended))
        self._flows.append(Flow(self._loop, back, called, caller, self._flow_ended))

    def _flow_ended(self) -> None:
        self._open_flows -= 1
        if not self._open_flows:
            self.close()

    def close(self) -> None:
        for flow in self._flows:
            flow.stop()
        while self._sockets:
            self._loop.close(self._sockets.pop())
        self._closed()


class Relay:
    """The links, routes and connections. `Wan` explains the methods, and calls them from the parent process."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._links: dict[tuple[str, str], Link] = {}
        self._connections: dict[int, _Connection] = {}
        self._numbers = count()

    def set_link(self, source: str, target: str, *, delay_s: float, mbit_per_s: float, is_cut: bool) -> None:
        """Add a link, or change it."""
        link = self._links.setdefault((source, target), Link())
        link.delay_s = delay_s
        link.mbit_per_s = mbit_per_s
        link.is_cut = is_cut
        while link.when_healed and not is_cut:
            link.when_healed.pop()()

    def bytes_to(self, site: str) -> int:
        """As `Wan.bytes_to`."""
        return sum(link.delivered_bytes for (_, target), link in self._links.items() if target == site)

    def add_route(self, sources: Mapping[str, str], target: str, port: int) -> int:
        """As `Wan.route_by_address`."""
        listener = socket.create_server((HOST, 0))
        listener.setblocking(False)
        if any(self._links[source, target].mbit_per_s < math.inf for source in sources.values()):
            # The kernel would otherwise queue many megabytes in front of a slow link.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES // 4)
        self._loop.on_readable(listener, partial(self._accept, listener, sources, target, port))
        return int(listener.getsockname()[1])

    def _accept(self, listener: socket.socket, sources: Mapping[str, str], target: str, port: int) -> None:
        try:
            caller, (host, _) = listener.accept()
        except OSError:  # the caller has left already
            return
        if (source := sources.get(host, sources.get(ANY_HOST))) is None:
            caller.close()
            return
        with suppress(OSError):
            caller.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        number = next(self._numbers)
        links = self._links[source, target], self._links[target, source]
        self._connections[number] = _Connection(self._loop, links, caller, port, partial(self._forget, number))

    def _forget(self, number: int) -> None:
        self._connections.pop(number, None)

    def connections(self) -> list[int]:
        """As `Wan.connections`."""
        return list(self._connections)

    def close(self, number: int) -> None:
        """As `Wan.close`."""
        if number in self._connections:
            self._connections[number].close()
