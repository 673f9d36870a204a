"""Copies on lossy links, between whole replicas under TLS in virtual time."""

import random
from collections import defaultdict
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from epaxos.net.frames import Duplicate
from epaxos.node.config.security import Secret
from epaxos.node.peers.connections import PING_EVERY_US
from epaxos.node.peers.duplicates import BUDGET_BYTES, Merger
from epaxos.runtime import system
from epaxos.testing.virtual import network
from epaxos.testing.virtual.cluster import VirtualCluster, open_cluster
from tests.conftest import MakeConfig
from tests.support.cluster import History, linked
from tests.support.filler import filler

pytestmark = [pytest.mark.trio, pytest.mark.skipif(not system.IS_LINUX, reason="only Linux tells of losses")]

Cluster = VirtualCluster[History]
RTT_S = 0.1


@pytest.fixture
async def cluster(autojump_clock: MockClock, make_config: MakeConfig) -> AsyncIterator[Cluster]:
    """CA and VA, not started yet. Every write needs both."""
    async with open_cluster(replace(make_config(2), peer_key=Secret(b"0123456789abcdef" * 4)), History) as cluster:
        cluster.network.delay(us=int(RTT_S * 1e6 / 2))
        yield cluster


async def start(cluster: Cluster, loss: float) -> None:
    await cluster.start()
    await linked(cluster)
    rng = random.Random(1)
    for wire in cluster.network.wires():
        wire.is_lost = lambda: rng.random() < loss


async def write(cluster: Cluster, *, per_s: int, seconds: int, size_bytes: int = 16) -> list[float]:
    """Write distinct keys at CA in an open loop, and return the time that each took."""
    took_s = []

    async def one(number: int) -> None:
        began_s = trio.current_time()
        await cluster.replicas["CA"].propose(filler(size_bytes), writes=[b"%d" % number])
        took_s.append(trio.current_time() - began_s)

    async with trio.open_nursery() as nursery:
        for number in range(per_s * seconds):
            nursery.start_soon(one, number)
            await trio.sleep(1 / per_s)
    return took_s


def late(took_s: list[float]) -> int:
    return sum(each > 1.5 * RTT_S for each in took_s)


def link(cluster: Cluster, field: str) -> int:
    return cluster.replicas["CA"].status()["peers"]["VA"][field]


async def test_few_writes_wait_for_the_repair_of_a_loss(autojump_clock: MockClock, cluster: Cluster) -> None:
    await start(cluster, 0.02)
    await write(cluster, per_s=20, seconds=5)
    assert late(await write(cluster, per_s=20, seconds=10)) <= 10
    assert link(cluster, "copied_bytes") > link(cluster, "sent_bytes") / 2


async def test_copies_begin_with_the_losses_and_end_after_them(autojump_clock: MockClock, cluster: Cluster) -> None:
    await start(cluster, 0)
    await write(cluster, per_s=20, seconds=3)
    assert not link(cluster, "copied_bytes")
    losses = iter([True])
    cluster.network.wire("CA", "VA").is_lost = lambda: next(losses, False)
    await write(cluster, per_s=20, seconds=3)
    await trio.sleep(45)
    assert (copied_bytes := link(cluster, "copied_bytes"))
    await write(cluster, per_s=20, seconds=1)
    assert link(cluster, "copied_bytes") == copied_bytes


async def test_a_busy_link_copies_only_its_budget(autojump_clock: MockClock, cluster: Cluster) -> None:
    await start(cluster, 0.02)
    await write(cluster, per_s=20, seconds=5, size_bytes=10_000)
    assert BUDGET_BYTES < link(cluster, "copied_bytes") <= BUDGET_BYTES * 5e6 / PING_EVERY_US


async def test_copies_that_fill_a_thin_link_stop(
    autojump_clock: MockClock, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    free_us = defaultdict(int)  # the connections of a wire share its rate, as behind one router
    shared = property(lambda pipe: free_us[pipe.wire], lambda pipe, us: free_us.update({pipe.wire: us}))
    monkeypatch.setattr(network._Pipe, "_free_us", shared, raising=False)
    await start(cluster, 0.02)
    for wire in cluster.network.wires():
        wire.bytes_per_s = 30_000  # the load takes three quarters of it
    await write(cluster, per_s=20, seconds=8, size_bytes=1_000)
    assert (copied_bytes := link(cluster, "copied_bytes"))
    assert max(await write(cluster, per_s=20, seconds=5, size_bytes=1_000)) < 6 * RTT_S
    assert link(cluster, "copied_bytes") == copied_bytes


@pytest.mark.parametrize("broken", [("CA", "VA"), ("VA", "CA")])
async def test_copies_go_on_after_either_connection_has_broken(
    autojump_clock: MockClock, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, broken: tuple[str, str]
) -> None:
    helped, new_in_duplicate = set(), Merger.new_in_duplicate

    def watched(merger: Merger, duplicate: Duplicate) -> bytes:
        if data := new_in_duplicate(merger, duplicate):
            helped.add(merger)
        return data

    monkeypatch.setattr(Merger, "new_in_duplicate", watched)
    await start(cluster, 0.05)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: write(cluster, per_s=20, seconds=10))
        await trio.sleep(4)
        cluster.network.ends[broken][0].reset()
        await trio.sleep(1)
        copied_bytes = link(cluster, "copied_bytes")
    assert link(cluster, "copied_bytes") > copied_bytes > 0
    assert len(helped) == 3, "copies fit both first streams, and the new one"
    events = [*cluster.events(broken[0], "peer_down"), *cluster.events(broken[1], "peer_down")]
    reasons = [each["text"] for each in (*events, *cluster.events(broken[1], "peer_error"))]
    assert len(reasons) == 2 and all("broken" in each for each in reasons), reasons
