"""TCP between virtual hosts: ports that can be taken, and paths that can fail in one direction."""

import errno
import math
import sys
from collections.abc import Callable
from typing import Self

import trio

from epaxos.node.config import Address
from tests.search.operations.agenda import Agenda
from tests.search.operations.connection import Path, Socket
from tests.search.operations.hosts import PROCESS, Host


class Port(trio.abc.Listener[trio.abc.Stream]):
    """A socket of a server. It stands in for that of the standard library, and for trio's listener around it."""

    def __init__(self, network: Network) -> None:
        self.socket = self
        self.process = PROCESS.get()
        self.is_listening = False
        self.backlog, self._accepted = trio.open_memory_channel[trio.abc.Stream](math.inf)
        self._address = Address("", 0)
        self._network = network

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def bind(self, place: tuple[str, int]) -> None:
        """As that of a socket."""
        address = Address(*place)
        if address.host != self.process.host.peer.host:
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
        if address in self._network.ports or address in self._network.taken:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        self._address, self._network.ports[address] = address, self
        self.process.at_exit.append(self.close)

    def listen(self, backlog: int) -> None:
        """As that of a socket."""
        self.is_listening = True

    def setsockopt(self, level: int, option: int, value: int) -> None:
        """As that of a socket. No option has an effect."""

    def getsockname(self) -> tuple[str, int]:
        """As that of a socket."""
        return self._address.host, self._address.port

    def close(self) -> None:
        """Free the address."""
        if self._network.ports.get(self._address) is self:
            del self._network.ports[self._address]

    async def accept(self) -> trio.abc.Stream:
        """As `trio.abc.Listener`."""
        return await self._accepted.receive()

    async def aclose(self) -> None:
        """As `trio.abc.AsyncResource`. Connections that were not accepted are closed."""
        self.close()
        while self.backlog.statistics().current_buffer_used:
            await trio.aclose_forcefully(self._accepted.receive_nowait())
        await self._accepted.aclose()


class Network:
    """All ports and paths. Between hosts of replicas, `delay_us` draws the one-way delay, and `is_lost` the losses."""

    def __init__(self, delay_us: Callable[[], int], is_lost: Callable[[], bool] | None = None) -> None:
        self.agenda = Agenda()
        self.ports: dict[Address, Port] = {}
        self.taken: set[Address] = set()
        """The addresses on which other programs listen."""
        self._delay_us = delay_us
        self._is_lost = is_lost
        self._paths: dict[tuple[Host, Host], Path] = {}

    def path(self, source: Host, target: Host) -> Path:
        """Return the path from one host to another. That of a client has no delay, and no bound on its window."""
        if (source, target) not in self._paths:
            delay_us = self._delay_us() if source.name and target.name else 0
            for ends in (source, target), (target, source):
                path = self._paths[ends] = Path(delay_us)
                path.window_bytes = path.window_bytes if delay_us else sys.maxsize
                path.is_lost = self._is_lost if delay_us else None
        return self._paths[source, target]

    def block(self, source: Host, target: Host) -> None:
        """Break the connections that `source` has opened to `target`, and refuse new ones, as a firewall does."""
        self.path(source, target).cut = True
        for socket in self.path(source, target).calls:
            socket.reset()

    def heal(self, one: Host, other: Host) -> None:
        """End the blocks, the losses and the silence between two hosts."""
        for path in self.path(one, other), self.path(other, one):
            path.cut = False
            path.packet_bytes_max = sys.maxsize
            path.flow()

    async def dial(self, host: str, port: int) -> Socket:
        """As `trio.open_tcp_stream`."""
        process, address = PROCESS.get(), Address(host, port)
        await trio.lowlevel.checkpoint()
        if (listener := self.ports.get(address)) is not None and listener.is_listening:
            there, back = self.path(process.host, listener.process.host), self.path(listener.process.host, process.host)
            await trio.sleep(2 * there.delay_us / 1e6)
            while there.stalled or back.stalled:  # noqa: ASYNC110 (TCP repeats its first packet)
                await trio.sleep(1)
            if self.ports.get(address) is listener and not (there.cut or process.is_killed):
                mine, theirs = Socket.pair(there, back)
                mine.agenda = theirs.agenda = self.agenda
                there.calls.append(mine)
                process.at_exit.append(mine.close)
                listener.process.at_exit.append(theirs.close)
                listener.backlog.send_nowait(theirs)
                if process.host.on_dial is not None:
                    process.host.on_dial(mine, listener.process)
                return mine
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
