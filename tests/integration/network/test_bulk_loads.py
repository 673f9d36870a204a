"""Pipelines that are larger than the links or the disks can take within the timeout. Times are virtual."""

from dataclasses import replace

import pytest
import trio

from epaxos.node.config import Config
from epaxos.node.config.limits import LimitsConfig
from tests.support.fake_replica import FakeReplica, request
from tests.support.filler import filler
from tests.support.gateway import ask, connected, open_sites, receive, settled

pytestmark = pytest.mark.trio

VALUE = filler(50_000)
OK = b"+OK\r\n"


def sites_of(cluster_text, protocol="epaxos"):
    return open_sites(replace(Config.parse(cluster_text(3)), protocol=protocol))


def pages(count, prefix=b"page"):
    return b"".join(request(b"SET", b"%b:%d" % (prefix, number), VALUE) for number in range(count))


async def load(stream, count, prefix=b"page"):
    """Send all commands without waiting for a reply, as `redis-cli --pipe` does."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.send_all, pages(count, prefix))
        assert await receive(stream, len(OK) * count) == OK * count


@pytest.mark.parametrize(
    ("protocol", "loaders"),
    [
        pytest.param("epaxos", 1, marks=pytest.mark.slow),
        ("epaxos", 12),
        pytest.param("raft", 1, marks=pytest.mark.slow),
    ],
)
async def test_a_load_goes_at_the_pace_of_the_links_alongside_other_clients(
    autojump_clock, cluster_text, protocol, loaders
):
    async with sites_of(cluster_text, protocol) as sites:
        for wire in sites.cluster.network.wires():
            wire.bytes_per_s, wire.delay_us = 600_000, 30_000
        began_s, neighbour = trio.current_time(), sites.call("CA")
        hops = 1 if protocol == "epaxos" else 2  # a follower's batch crosses two links, one after the other
        async with trio.open_nursery() as nursery:
            for number in range(loaders):
                nursery.start_soon(load, sites.call("CA"), 240 // loaders, b"%d" % number)
            while nursery.child_tasks:
                with trio.fail_after(3.5 + hops / 2):  # a full batch takes 1.75 s on each link
                    assert (await ask(neighbour, "INCR n")).startswith(b":")
        assert trio.current_time() - began_s < 1.3 * hops * 240 * len(VALUE) / 600_000, "the links were idle"
        assert sites.gateways["CA"].pipelines.count == 0


@pytest.mark.slow
async def test_hot_keys_get_their_fixed_quorum_only_after_a_load_on_narrow_links(autojump_clock, cluster_text):
    async def work(stream):
        while True:
            await ask(stream, "BRPOP q 1")
            await trio.sleep(0.1)

    async with sites_of(cluster_text) as sites, trio.open_nursery() as nursery:
        for wire in sites.cluster.network.wires():
            wire.bytes_per_s, wire.delay_us, wire.window_bytes = 250_000, 30_000, 1 << 22
        await trio.sleep(3)
        await ask(sites.call("VA"), "RPUSH q" + " 1" * 3_000)
        for name in sites.gateways:
            nursery.start_soon(work, sites.call(name))
        sets = b"".join(request(b"SET", b"b%d" % number, filler(10_000)) for number in range(500))
        nursery.start_soon((loader := sites.call("CA")).send_all, sets)
        assert await receive(loader, len(OK) * 500) == OK * 500
        assert sites.cluster.replicas["CA"].status()["epoch"] == 0
        await trio.sleep(15)
        assert sites.cluster.replicas["CA"].status()["epoch"] == 1
        nursery.cancel_scope.cancel()


async def test_the_window_grows_on_long_and_fast_links(autojump_clock, cluster_text):
    async with sites_of(cluster_text) as sites:
        for wire in sites.cluster.network.wires():
            wire.delay_us, wire.window_bytes = 50_000, 1 << 26
        with trio.fail_after(0.8):  # one batch in each round trip would take 1.4 s
            await load(sites.call("CA"), 300)


async def test_a_connection_without_replies_has_one_batch_in_flight():
    replica = FakeReplica(holding=True)
    async with connected(replica, LimitsConfig()) as client:
        await client.send_all(pages(100))
        await settled()
        assert 1 << 20 <= replica.commands * len(VALUE) + len(VALUE) < 3 << 19


async def test_a_loader_that_disconnects_leaves_its_share_to_the_others(autojump_clock, cluster_text):
    async with sites_of(cluster_text) as sites:
        for wire in sites.cluster.network.wires():
            wire.delay_us = 500_000
        await (loader := sites.call("CA")).send_all(pages(2))
        await trio.sleep(0.1)
        assert sites.gateways["CA"].pipelines.count == 1
        sites.gateways["CA"].shed(-1)
        assert sites.gateways["CA"].pipelines.count == 0
        await loader.aclose()
