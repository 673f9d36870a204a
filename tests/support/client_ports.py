"""The client ports of `epaxos replica`, in virtual time."""

import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from epaxos.client import Client
from epaxos.errors import AddressUnavailable
from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import serve_store
from epaxos.node.config import Address, Config
from epaxos.node.observe.logger import Log
from epaxos.testing.virtual.cluster import open_cluster
from epaxos.testing.virtual.network import Wire, stream_pair
from tests.support.cluster import Cluster, set_world, until
from tests.support.members import join, named


class Listener(trio.abc.Listener[trio.abc.Stream]):
    """A client port without a socket."""

    def __init__(self, address: Address) -> None:
        self.socket = SimpleNamespace(getsockname=lambda: address)
        self.calls, self._accepted = trio.open_memory_channel[trio.abc.Stream](math.inf)

    async def accept(self) -> trio.abc.Stream:
        return await self._accepted.receive()

    async def aclose(self) -> None:
        await self._accepted.aclose()


class Ports:
    """The client ports of the replicas that run. An address without one is silent, as a machine that is off."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """From now on, replicas that are started with `admin` serve the store as `epaxos replica` does."""
        monkeypatch.setattr("epaxos.node.incarnation.reserve", self.reserve)
        monkeypatch.setattr("epaxos.node.embedding.opening.serve_admin", serve_store)
        self.open: dict[Address, Listener] = {}
        self.taken: set[Address] = set()
        self.forwards: dict[Address, Address] = {}

    @asynccontextmanager
    async def reserve(self, address: Address, log: Log) -> AsyncIterator[Callable[[], list[Listener]]]:
        if address in self.taken:
            raise AddressUnavailable(f"cannot listen on {address}")
        try:
            yield lambda: [self.open.setdefault(address, Listener(address))]
        finally:
            self.open.pop(address, None)

    async def connect(self, address: Address) -> trio.abc.Stream:
        listener = self.open.get(self.forwards.get(address, address))
        if listener is None:
            await trio.sleep_forever()
        assert listener is not None
        mine, theirs = stream_pair(Wire(), Wire())
        try:
            listener.calls.send_nowait(theirs)
        except trio.BrokenResourceError:
            raise ConnectionRefusedError("the port is closed") from None
        return mine

    def client(self, config: Config, near: str | None = None, **options: Any) -> Client:
        return Client(config, near, connect=self.connect, **options)


@asynccontextmanager
async def serving(config: Config) -> AsyncIterator[Cluster]:
    async with open_cluster(replace(config, trusted_network=True), Kv) as cluster:
        with trio.fail_after(600):
            set_world(cluster)
            for name in config.names:
                cluster.launch(name, admin=True)
            await until(lambda: len(cluster.replicas) == config.n)
            await until(lambda: all(each.status()["ready"] for each in cluster.replicas.values()))
            yield cluster


async def learner(cluster: Cluster, name: str, voter: str = "CA") -> Address:
    join(cluster, name, admin=True)
    await until(lambda: name in named(cluster, voter, "learner") and cluster.events(name, "learning"))
    return cluster.files[name].replica(name).client
