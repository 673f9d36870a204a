"""A cluster whose store is served in one of the three ways, as a parameter of a test."""

import io
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, nullcontext

import pytest
import trio

import epaxos
from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import serve_clients, serve_store
from epaxos.node.config import Config
from epaxos.node.config.reload import LiveConfig
from epaxos.node.incarnation import Setup
from epaxos.node.membership.role import Joining
from epaxos.node.node import Node
from epaxos.testing.virtual.cluster import open_cluster
from epaxos.testing.virtual.network import Wire, stream_pair
from tests.support.client_ports import Listener
from tests.support.cluster import linked, place, set_world
from tests.support.silence import World

WAYS = ("command", "machine", "factory")
"""As `epaxos replica` does, and by `serve_clients` at a replica with one machine or with a factory."""
each_way = pytest.mark.parametrize("served", WAYS, indirect=True)
one_way_quickly = pytest.mark.parametrize(
    "served", [*(pytest.param(way, marks=pytest.mark.slow) for way in WAYS[:-1]), WAYS[-1]], indirect=True
)


class Served(World):
    """A `World` whose gateways stand behind their client ports. `lives` has the configuration that each follows."""

    def __init__(self, cluster, way, nursery):
        self.cluster = cluster
        self.said = io.StringIO()
        self.gateways = {}
        self.wires = {name: (Wire(), Wire()) for name in cluster.config.names}
        self.lives = {name: LiveConfig(cluster.config) for name in cluster.config.names}
        self._way = way
        self._nursery = nursery
        self._listeners = {}
        self._stops = {}

    async def start(self, *names):
        """Start these replicas with their client ports, and wait until they take clients."""
        async with trio.open_nursery() as starting:
            for name in names:
                starting.start_soon(self._nursery.start, self._run, name)

    async def _run(self, name, task_status):
        """Run a replica and its client port until `stop`."""
        stopping, stopped = self._stops[name] = trio.Event(), trio.Event()
        live, options = self.lives[name], place(self.cluster, name, self.said)
        listener = self._listeners[name] = Listener(options.pop("config").replica(name).client)
        async with AsyncExitStack() as stack:
            if self._way == "command":
                node = Node(live, Setup(joining=Joining(), **options), Kv, server=serve_store)
                await stack.enter_async_context(node.running())
                replica = await node.replica()
            else:
                opening = epaxos.open_replica(live, machine=Kv if self._way == "factory" else Kv(), **options)
                replica = await stack.enter_async_context(opening)
            self.cluster.replicas[name] = replica
            task_status.started()
            if self._way == "command":
                await stopping.wait()
            else:
                await serve_clients(replica, [listener], limits=live.config.limits, until=stopping.wait)
        del self.cluster.replicas[name]
        stopped.set()

    def reserve(self, address, log):
        """Stand in for `tcp.reserve`, with which the node of `epaxos replica` binds its client port."""
        name = next(each.name for each in self.cluster.config.replicas if each.client == address)
        return nullcontext(lambda: [self._listeners[name]])

    def call(self, name, *, there=None, back=None):
        """Return a connection to the client port of a replica."""
        mine, theirs = stream_pair(there or Wire(), back or Wire())
        try:
            self._listeners[name].calls.send_nowait(theirs)
        except trio.BrokenResourceError:
            raise ConnectionRefusedError("the port is closed") from None
        return mine

    async def stop(self, *names):
        """Stop these replicas together, as SIGTERM does."""
        for name in names:
            self._stops[name][0].set()
        for name in names:
            await self._stops[name][1].wait()


@pytest.fixture
async def served(autojump_clock, cluster_text, request, monkeypatch) -> AsyncIterator[Served]:
    async with open_cluster(Config.parse(cluster_text(3)), Kv) as cluster, trio.open_nursery() as nursery:
        set_world(cluster)
        served = Served(cluster, request.param, nursery)
        monkeypatch.setattr("epaxos.node.incarnation.reserve", served.reserve)
        with trio.fail_after(600):
            await served.start(*cluster.config.names)
            await linked(cluster)
            await trio.sleep(4)
            replicas = cluster.replicas.items()
            served.gateways = {name: each.dispatcher.driver.memory.clients.serving[0] for name, each in replicas}
            yield served
        nursery.cancel_scope.cancel()
