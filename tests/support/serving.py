"""A cluster whose store is served in one of the three ways, as a parameter of a test."""

from __future__ import annotations

import io
from collections.abc import AsyncIterator

import pytest
import trio

import epaxos
from epaxos.config import Config
from epaxos.config.reload import LiveConfig
from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import serve_clients, serve_store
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

    def __init__(self, cluster, way):
        self.cluster = cluster
        self.said = io.StringIO()
        self.gateways = {}
        self.wires = {name: (Wire(), Wire()) for name in cluster.config.names}
        self.lives = {name: LiveConfig(cluster.config) for name in cluster.config.names}
        self._way = way
        self._listeners = {each.name: Listener(each.client) for each in cluster.config.replicas}
        self._stops = {name: (trio.Event(), trio.Event()) for name in cluster.config.names}

    async def run(self, name, task_status):
        """Run a replica and its client port until `stop`."""
        (stopping, stopped), live, listeners = self._stops[name], self.lives[name], [self._listeners[name]]
        options = place(self.cluster, name, self.said) | {"config": live}
        async with epaxos.open_replica(machine=Kv if self._way == "factory" else Kv(), **options) as replica:
            self.cluster.replicas[name] = replica
            task_status.started()
            if self._way == "command":
                await serve_store(live, replica.dispatcher.driver, listeners, stopping.wait)
            else:
                await serve_clients(replica, listeners, limits=live.config.limits, until=stopping.wait)
        del self.cluster.replicas[name]
        stopped.set()

    def call(self, name, *, there=None, back=None):
        """Return a connection to the client port of a replica."""
        mine, theirs = stream_pair(there or Wire(), back or Wire())
        try:
            self._listeners[name].calls.send_nowait(theirs)
        except trio.BrokenResourceError:
            raise ConnectionRefusedError("the port is closed") from None
        return mine

    async def stop(self, name):
        """Stop a replica as SIGTERM does."""
        stopping, stopped = self._stops[name]
        stopping.set()
        await stopped.wait()


@pytest.fixture
async def served(autojump_clock, cluster_text, request) -> AsyncIterator[Served]:
    async with open_cluster(Config.parse(cluster_text(3)), Kv) as cluster, trio.open_nursery() as nursery:
        set_world(cluster)
        served = Served(cluster, request.param)
        with trio.fail_after(600):
            for name in cluster.config.names:
                await nursery.start(served.run, name)
            await linked(cluster)
            await trio.sleep(4)
            replicas = cluster.replicas.items()
            served.gateways = {name: each.dispatcher.driver.memory.clients.serving[0] for name, each in replicas}
            yield served
        nursery.cancel_scope.cancel()
