"""Keys that end, under whole replicas in virtual time."""

from collections.abc import AsyncIterator

import pytest
import trio
from trio.testing import MockClock

from epaxos.kv.machine import PyKv
from epaxos.node.config import Config
from epaxos.packing import pack_commands
from epaxos.testing.virtual.cluster import BEGAN_US, VirtualCluster
from tests.conftest import ClusterText
from tests.support.cluster import linked, running
from tests.support.kv import command

pytestmark = pytest.mark.trio

NIL = b"$-1\r\n"
Cluster = VirtualCluster[PyKv]


@pytest.fixture
async def cluster(autojump_clock: MockClock, cluster_text: ClusterText, chance: int) -> AsyncIterator[Cluster]:
    """Three replicas with links."""
    async with running(Config.parse(cluster_text(3)), PyKv, seed=chance) as cluster:
        yield cluster


async def ask(cluster: Cluster, name: str, text: str) -> bytes:
    with trio.fail_after(60):
        replica = cluster.replicas[name]
        return await replica.dispatcher.ask_packed(pack_commands(replica.config.secret, [command(text)]))


async def test_a_key_ends_everywhere_and_leaves_nothing_behind(autojump_clock: MockClock, cluster: Cluster) -> None:
    assert await ask(cluster, "CA", "set read v ex 60") == b"+OK\r\n"
    assert await ask(cluster, "VA", "set unread v ex 60") == b"+OK\r\n"
    await trio.sleep(58)
    assert await ask(cluster, "IR", "get read") == b"$1\r\nv\r\n"
    await trio.sleep(2)
    assert [await ask(cluster, name, "get read") for name in cluster.config.names] == [NIL] * 3
    await trio.sleep(10)
    assert [len(machine) for machine in cluster.machines.values()] == [0] * 3


async def test_lifetimes_go_on_while_replicas_are_stopped(autojump_clock: MockClock, cluster: Cluster) -> None:
    await ask(cluster, "CA", "set k v ex 60")
    await ask(cluster, "CA", "set later v ex 600")
    await cluster.stop()
    cluster.set_clocks(BEGAN_US + 120 * 10**6)
    await cluster.start()
    await linked(cluster)
    await trio.sleep(1)  # for a ping, which tells the clocks
    assert await ask(cluster, "IR", "mget k later") == b"*2\r\n" + NIL + b"$1\r\nv\r\n"
    assert await ask(cluster, "IR", "ttl later") in (b":479\r\n", b":478\r\n")


async def test_pings_that_were_stalled_do_not_shorten_a_ttl(autojump_clock: MockClock, cluster: Cluster) -> None:
    await trio.sleep(1.2)
    for peer in ("VA", "IR"):
        cluster.network.wire(peer, "CA").stall()
    await trio.sleep(1.5)
    cluster.network.heal()
    await trio.sleep(0.05)
    assert await ask(cluster, "CA", "set lock mine nx px 300") == b"+OK\r\n"
    assert await ask(cluster, "VA", "set lock theirs nx px 300") == NIL
