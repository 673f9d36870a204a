"""Whole replicas in virtual time: one large value on narrow links, and disks that are all slow."""

from dataclasses import replace

import pytest
import trio

from epaxos.node.config import Config
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.virtual import network
from tests.support.cases import slow_except
from tests.support.cluster import running
from tests.support.filler import filler

pytestmark = pytest.mark.trio

LEADERS = [name for name, spec in PROTOCOLS.items() if spec.has_leader]
LARGE = filler(1_000_000)


def patient(cluster_text, protocol):
    config = Config.parse(cluster_text(3))
    return replace(config, protocol=protocol, limits=replace(config.limits, request_timeout_ms=60_000))


async def by_role(cluster):
    """Return the names of the replicas once they serve, with that of the leader first."""
    await cluster.replicas["CA"].propose(b"first")
    await trio.sleep(1)
    return sorted(cluster.replicas, key=lambda name: cluster.replicas[name].status()["detail"].get("role") != "leader")


def narrow(cluster):
    """Give all links 1 Mbit/s. The small window makes bytes arrive in pieces, as on a real link."""
    for wire in cluster.network.wires():
        wire.bytes_per_s, wire.window_bytes = 125_000, 16_000


def count(cluster, event):
    return sum(len(cluster.events(name, event)) for name in cluster.replicas)


@pytest.mark.parametrize("protocol", slow_except(PROTOCOLS, "epaxos", "raft"))
async def test_a_large_value_deposes_no_leader_and_closes_no_link(autojump_clock, cluster_text, protocol):
    """With one replica dead, the leader depends on the follower that sends the value, and then receives it."""
    async with running(patient(cluster_text, protocol)) as cluster:
        _, follower, dead = await by_role(cluster)
        await cluster.stop(dead)
        await trio.sleep(1)
        narrow(cluster)
        before, began_s = (count(cluster, "deposed"), count(cluster, "peer_down")), trio.current_time()
        await cluster.replicas[follower].propose(LARGE, writes=[b"large"])
        await cluster.replicas[follower].propose(b"small")
        assert trio.current_time() - began_s < 18, "the value has crossed a link twice"
        await trio.sleep(5)
        assert (count(cluster, "deposed"), count(cluster, "peer_down")) == before


async def test_a_link_stays_up_while_the_pongs_wait_behind_a_large_value(autojump_clock, cluster_text, monkeypatch):
    """Both connections of a direction share the queue of a router. The receiver of the value then sends no ping."""
    shared = property(lambda pipe: vars(pipe.wire).get("free", 0), lambda pipe, us: vars(pipe.wire).update(free=us))
    monkeypatch.setattr(network._Pipe, "_free_us", shared, raising=False)
    async with running(patient(cluster_text, "epaxos")) as cluster:
        await by_role(cluster)
        for wire in cluster.network.wires():
            wire.bytes_per_s, wire.window_bytes = 125_000, 4 << 20
        await cluster.replicas["CA"].propose(LARGE)
        await trio.sleep(5)
        assert count(cluster, "peer_down") == 0


@pytest.mark.parametrize("protocol", slow_except(LEADERS, "raft"))
@pytest.mark.usefixtures("unsaved_stops")
async def test_a_successor_is_elected_despite_a_large_value_that_it_lacks(autojump_clock, cluster_text, protocol):
    async with running(patient(cluster_text, protocol)) as cluster:
        leader, *followers = await by_role(cluster)
        narrow(cluster)
        cluster.network.cut(leader, followers[0])
        await cluster.replicas[leader].propose(LARGE)
        await cluster.stop(leader)
        began_s = trio.current_time()
        await cluster.replicas[followers[0]].propose(b"small")
        assert trio.current_time() - began_s < 30


@pytest.mark.parametrize("protocol", slow_except(LEADERS, "raft"))
async def test_a_leader_stays_on_slow_disks_and_has_a_successor_there(autojump_clock, cluster_text, protocol):
    async with running(patient(cluster_text, protocol)) as cluster:
        leader, first, _ = await by_role(cluster)
        for disk in cluster.disks.values():
            disk.sync_us = 1_000_000
        for _ in range(3):
            await cluster.replicas[first].propose(b"slow")
        assert count(cluster, "deposed") == 0
        await cluster.stop(leader)
        await cluster.replicas[first].propose(b"next")
        before = count(cluster, "deposed")
        for _ in range(3):
            await cluster.replicas[first].propose(b"with a bare majority")
        assert count(cluster, "deposed") == before
