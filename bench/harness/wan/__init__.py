"""A wide-area network on the loopback: a TCP relay with delay, limited bandwidth, partitions and byte counts.

    async with open_wan(matrix, mbit_per_s=200) as wan:
        async with local_cluster(ClusterSpec(names=matrix.sites, directory=directory, wan=wan)) as cluster:
            wan.links["CA", "IR"].cut()

It needs no privileges and no kernel module, and several can run side by side. The relay carries bytes, not packets. So
there is no packet loss and no congestion control, and `connect` succeeds even across a partition.

The relay is a process of its own (`relay`), so it goes on while its caller computes. Each call here waits until that
process has carried it out. So no byte crosses a link after `cut` has returned.
"""

import itertools
import json
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, TextIO

import trio

from epaxos.bench.harness.cluster import ClusterError
from epaxos.bench.harness.wan.relay import ANY_HOST, HOST
from epaxos.topology import Matrix

ANSWER_WITHIN_S: Final = 60.0


class Link:
    """One direction between two sites. Its connections share the bandwidth. Delay and bandwidth may be changed."""

    def __init__(self, wan: Wan, pair: tuple[str, str], delay_s: float, mbit_per_s: float) -> None:
        self._wan = wan
        self._pair = pair
        self._settings: dict[str, float] = {}
        self._change(delay_s=delay_s, mbit_per_s=mbit_per_s, is_cut=False)

    def _change(self, **settings: float) -> None:
        self._settings |= settings
        self._wan.ask("set_link", *self._pair, **self._settings)

    @property
    def delay_s(self) -> float:
        """The one-way delay."""
        return self._settings["delay_s"]

    @delay_s.setter
    def delay_s(self, delay_s: float) -> None:
        self._change(delay_s=delay_s)

    @property
    def mbit_per_s(self) -> float:
        """The bandwidth, which may be infinite."""
        return self._settings["mbit_per_s"]

    @mbit_per_s.setter
    def mbit_per_s(self, mbit_per_s: float) -> None:
        self._change(mbit_per_s=mbit_per_s)

    def cut(self) -> None:
        """Deliver nothing until `heal`. Connections stay open and lose no byte, as with TCP."""
        self._change(is_cut=True)

    def heal(self) -> None:
        """End a cut."""
        self._change(is_cut=False)


class Wan:
    """The links of a relay. Use `open_wan` or `open_relay` to get one. Its methods raise ClusterError if that ends."""

    def __init__(self, control: TextIO) -> None:
        self.links: dict[tuple[str, str], Link] = {}
        """(from, to) -> the link."""
        self._control = control

    def ask(self, method: str, *arguments: object, **keywords: object) -> Any:
        """Call a method of `relay.Relay` in its process."""
        with suppress(OSError):
            print(json.dumps([method, arguments, keywords]), file=self._control, flush=True)
            if answer := self._control.readline():
                return json.loads(answer)
        raise ClusterError("the relay of the links does not answer")

    def add_link(self, source: str, target: str, delay_s: float, mbit_per_s: float) -> None:
        """Add one direction. A route needs both."""
        self.links[source, target] = Link(self, (source, target), delay_s, mbit_per_s)

    def links_of(self, site: str) -> list[Link]:
        """Return the links from and to a site."""
        return [link for pair, link in self.links.items() if site in pair]

    def bytes_to(self, site: str) -> int:
        """Return the bytes that all other sites have delivered to a site."""
        return int(self.ask("bytes_to", site))

    async def route(self, source: str, target: str, port: int) -> int:
        """Return a new port of the loopback through which the site `source` reaches `port` at the site `target`."""
        await trio.lowlevel.checkpoint()
        return self.route_by_address({ANY_HOST: source}, target, port)

    def route_by_address(self, sources: Mapping[str, str], target: str, port: int) -> int:
        """As `route`, for callers from several sites. `sources` has the site for each caller's IP address."""
        return int(self.ask("add_route", sources, target, port))

    def connections(self) -> list[int]:
        """Return a number for each open connection."""
        return list(self.ask("connections"))

    def close(self, connection: int) -> None:
        """Close both ends of a connection, if it is still open. The bytes on its way are lost."""
        self.ask("close", connection)


@asynccontextmanager
async def open_relay(*, is_prompt: bool = False) -> AsyncIterator[Wan]:
    """Run a relay without links while the block lasts. A prompt one has priority over all other processes."""
    with socket.create_server((HOST, 0)) as listener:
        listener.settimeout(ANSWER_WITHIN_S)
        line = [sys.executable, "-m", __name__, str(listener.getsockname()[1]), *["prompt"] * is_prompt]
        process = await trio.lowlevel.open_process(  # type: ignore[call-arg,unused-ignore]
            line, stdin=subprocess.DEVNULL, start_new_session=True
        )
        try:
            try:
                control, _ = await trio.to_thread.run_sync(listener.accept)
            except TimeoutError:
                raise ClusterError("the relay of the links has not started") from None
            control.settimeout(ANSWER_WITHIN_S)
            with control, control.makefile("rw", encoding="utf-8") as lines:
                yield Wan(lines)
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()


@asynccontextmanager
async def open_wan(matrix: Matrix, *, mbit_per_s: float, slow: int | None = None) -> AsyncIterator[Wan]:
    """Run links with the delays of a matrix, and this bandwidth in each direction, while the block lasts.

    With `slow` they are those of a benchmark: that many times as long, and exact although the machine is busy.
    """
    async with open_relay(is_prompt=slow is not None) as wan:
        for pair in itertools.permutations(matrix.sites, 2):
            wan.add_link(*pair, (slow or 1) * matrix.one_way_us(*pair) / 1e6, mbit_per_s)
        yield wan
