"""A cluster whose clients lose their replica without a word from it."""

from collections.abc import AsyncIterator

import pytest
import trio
from trio.testing import MockClock

from epaxos.client import Client
from epaxos.kv.machine import Kv
from epaxos.node.config import Address, Config
from epaxos.testing.virtual.cluster import VirtualCluster
from epaxos.testing.virtual.network import Wire
from tests.conftest import ClusterText
from tests.support.cluster import running
from tests.support.gateway import Sites


class World(Sites):
    """A cluster whose clients have a wire to and from each replica."""

    def __init__(self, cluster: VirtualCluster[Kv], nursery: trio.Nursery) -> None:
        super().__init__(cluster, nursery)
        self.wires = {name: (Wire(), Wire()) for name in cluster.config.names}
        for gateway in self.gateways.values():
            nursery.start_soon(gateway.run)

    async def connect(self, address: Address) -> trio.abc.Stream:
        await trio.lowlevel.checkpoint()
        name = next(each.name for each in self.cluster.config.replicas if each.client == address)
        return self.call(name, there=self.wires[name][0], back=self.wires[name][1])

    def client(self, near: str = "CA", retry_ms: int = 30_000, *, ordered: bool = True) -> Client:
        return Client(self.cluster.config, near, connect=self.connect, retry_ms=retry_ms, ordered=ordered)

    def cut_off(self, name: str) -> None:
        for other in set(self.wires) - {name}:
            for wire in self.cluster.network.wires(name, other):
                wire.stall()

    def freeze(self, name: str) -> None:
        self.cut_off(name)
        for wire in self.wires[name]:
            wire.stall()

    def mute(self, name: str) -> None:
        """Commands take effect, and their replies do not arrive."""
        self.wires[name][1].stall()

    def hang_disk(self, name: str) -> None:
        self.cluster.disks[name].stick()

    def heal(self, name: str) -> None:
        self.cluster.network.heal()
        self.cluster.disks[name].release()
        for wire in self.wires[name]:
            wire.flow()

    def victim(self) -> str:
        """The leader, if the protocol has one."""
        return self.cluster.config.names[self.cluster.replicas["CA"].status()["detail"].get("leader", 0)]


@pytest.fixture
async def world(
    autojump_clock: MockClock, cluster_text: ClusterText, request: pytest.FixtureRequest
) -> AsyncIterator[World]:
    protocol = getattr(request, "param", "epaxos")
    config = Config.parse(f'protocol = "{protocol}"\n' + cluster_text(3))
    async with trio.open_nursery() as nursery, running(config, Kv) as cluster:
        await trio.sleep(4)
        yield World(cluster, nursery)
        nursery.cancel_scope.cancel()
