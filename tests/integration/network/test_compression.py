"""Long messages travel compressed between regions. Whole replicas, in virtual time."""

import itertools
import json
import random
from contextlib import asynccontextmanager

import pytest
import trio

from epaxos.runtime import system
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.bursts import MBIT, regions, succeeds
from tests.support.cases import slow_except
from tests.support.cluster import History, caught_up, linked, running, small
from tests.support.filler import filler

pytestmark = pytest.mark.trio


def orders(size_bytes, seed=0):
    """Return JSON that shrinks to about a quarter."""
    rng = random.Random(seed)
    rows = [{"type": "order.created", "id": rng.getrandbits(48), "currency": "EUR"} for _ in range(size_bytes // 50)]
    return json.dumps(rows).encode()[:size_bytes]


def noise(size_bytes, seed=0):
    return filler(size_bytes, b"%d" % seed)


def link(cluster, field, source="CA", target="VA"):
    return cluster.replicas[source].status()["peers"][target][field]


async def shares_sent(cluster, payload=orders, size_bytes=20_000):
    """Write at CA, and return the bytes that it has sent to each peer, as a share of the payloads."""
    await linked(cluster)
    await trio.sleep(2)  # until pings have measured the links
    peers = [name for name in cluster.replicas if name != "CA"]
    before = {name: link(cluster, "sent_bytes", target=name) for name in peers}
    commands = [payload(size_bytes, seed) for seed in range(10)]
    for command in commands:
        await cluster.replicas["CA"].propose(command, writes=[b"k"])
    await caught_up(cluster)
    assert all(machine.commands == commands for machine in cluster.machines.values())
    return {name: (link(cluster, "sent_bytes", target=name) - before[name]) / (10 * size_bytes) for name in peers}


@asynccontextmanager
async def unstarted(config):
    async with open_cluster(config, History) as cluster:
        cluster.network.delay(us=50_000)
        with trio.fail_after(600):
            yield cluster


@pytest.mark.parametrize("protocol", slow_except(["epaxos", "raft", "paxos", "vr", "zab"], "epaxos", "raft"))
async def test_json_is_compressed_under_every_protocol(autojump_clock, cluster_text, protocol):
    async with running(small(cluster_text(3), protocol)) as cluster:
        assert 0.1 < max((await shares_sent(cluster)).values()) < 0.5


@pytest.mark.parametrize(("payload", "size_bytes"), [(noise, 20_000), (orders, 800)], ids=["random", "short"])
async def test_random_and_short_commands_travel_as_they_are(autojump_clock, make_config, payload, size_bytes):
    async with running(make_config(3)) as cluster:
        assert min((await shares_sent(cluster, payload, size_bytes)).values()) > 1


async def test_only_the_distant_peer_gets_compressed_messages(autojump_clock, make_config):
    async with unstarted(make_config(3)) as cluster:
        cluster.network.delay("CA", "VA", us=1_000)
        await cluster.start()
        shares = await shares_sent(cluster)
        assert shares["IR"] < 0.5 < 1 < shares["VA"]


@pytest.mark.parametrize(("lacking", "compressed"), [("VA", ["IR"]), ("CA", [])])
async def test_a_replica_without_zstd_joins_with_plain_links(
    autojump_clock, make_config, monkeypatch, lacking, compressed
):
    async with unstarted(make_config(3)) as cluster:
        await cluster.start()
        await cluster.stop(lacking)
        monkeypatch.setattr("epaxos.node.assembly.HAS_ZSTD", False)
        await cluster.start(lacking)
        assert [name for name, share in (await shares_sent(cluster)).items() if share < 1] == compressed


@pytest.mark.skipif(not system.IS_LINUX, reason="only Linux tells of losses")
async def test_copies_of_a_lossy_link_carry_compressed_messages(autojump_clock, make_config):
    """Uncompressed, these writes would be twice the budget of the copies."""

    async def write(number):
        began_s = trio.current_time()
        await cluster.replicas["CA"].propose(orders(6_000, number), writes=[b"%d" % number])
        took_s.append(trio.current_time() - began_s)

    took_s = []
    async with unstarted(make_config(2)) as cluster:
        await cluster.start()
        rng = random.Random(1)
        for wire in cluster.network.wires():
            wire.is_lost = lambda: rng.random() < 0.02
        async with trio.open_nursery() as nursery:
            for number in range(300):
                nursery.start_soon(write, number)
                await trio.sleep(0.05)
        assert sum(each > 0.15 for each in took_s[100:]) <= 20
        assert link(cluster, "copied_bytes") > link(cluster, "sent_bytes") / 2
        assert not cluster.events("VA", "peer_error")


@pytest.mark.parametrize(("payload", "has_backlog"), [(orders, False), (noise, True)])
async def test_the_meter_sees_a_backlog_only_if_the_compressed_load_exceeds_the_link(
    autojump_clock, make_config, payload, has_backlog
):
    async with unstarted(make_config(2)) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        await trio.sleep(3)
        cluster.network.wire("CA", "VA").bytes_per_s = 50_000
        ca = cluster.replicas["CA"]
        for number in range(100):  # twice the link's rate
            nursery.start_soon(succeeds, ca.propose(payload(10_000, number), writes=[b"%d" % number]))
            await trio.sleep(0.1)
        [meter] = ca.dispatcher.driver.engine.peers.links.values()
        assert (meter.backlog_us > 1_000_000) == has_backlog
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize(("payload", "between_followers", "is_replaced"), [(noise, 1, False), (orders, 4, True)])
async def test_padding_shrinks_like_the_load_of_a_slow_leader(autojump_clock, payload, between_followers, is_replaced):
    """Padding of zeros would pass any link, and random padding would understate the links for a load of JSON."""
    async with regions("raft") as (cluster, (leader, *others)), trio.open_nursery() as nursery:
        for pair in (*itertools.product([leader], others), *itertools.permutations(others)):
            wire = cluster.network.wire(*pair)
            wire.bytes_per_s = MBIT // 4 * (1 if leader in pair else between_followers)
            wire.window_bytes = 1 << 17
        term = cluster.replicas[leader].status()["detail"]["term"]
        size_bytes = 40_000 if payload is noise else 200_000
        for number in range(80):
            command = b"%-12d" % number + payload(size_bytes, number)
            nursery.start_soon(succeeds, cluster.replicas[others[number % 2]].propose(command, writes=[b"%d" % number]))
            await trio.sleep(0.5)
        assert (cluster.replicas[others[0]].status()["detail"]["term"] > term) == is_replaced
        nursery.cancel_scope.cancel()
