"""Watching keys with the native client, in virtual time."""

from collections.abc import AsyncIterator

import pytest
import trio
from trio.testing import MockClock

from epaxos.client import Change, Client
from epaxos.client.watch import BEAT_S
from epaxos.node.config import Config
from tests.conftest import ClusterText
from tests.support.gateway import Sites, open_sites

pytestmark = pytest.mark.trio


@pytest.fixture
async def site(autojump_clock: MockClock, cluster_text: ClusterText) -> AsyncIterator[Sites]:
    async with open_sites(Config.parse(cluster_text(3))) as sites:
        yield sites


async def next_of(changes: AsyncIterator[Change]) -> Change:
    with trio.fail_after(60):
        return await anext(changes)


async def test_a_watcher_hears_of_its_keys_from_all_sites(site: Sites, autojump_clock: MockClock) -> None:
    config = site.cluster.config
    near, far = (Client(config, name, connect=site.connect) for name in ("CA", "IR"))
    async with near, far, near.watch("job[1]:*") as changes:
        assert await next_of(changes) == Change(None)
        await far.set("job1:x", "no such prefix")
        await far.set("job[1]:*a", "1", ttl=5)
        assert await next_of(changes) == (b"job[1]:*a", "set")
        await near.execute("LPUSH", "job[1]:*b", "x")
        assert await next_of(changes) == (b"job[1]:*b", "lpush")
        assert await next_of(changes) == (b"job[1]:*a", "expired")


async def test_a_watcher_is_told_to_read_anew_when_its_replica_has_gone(site: Sites, autojump_clock: MockClock) -> None:
    config = site.cluster.config
    async with Client(config, "CA", connect=site.connect) as kv, kv.watch() as changes:
        assert await next_of(changes) == Change(None)
        await site.cluster.stop("CA", cancel=True)
        assert await next_of(changes) == Change(None)
        await kv.set("k", "v")
        assert await next_of(changes) == (b"k", "set")


async def test_a_watcher_leaves_a_replica_without_a_quorum(site: Sites, autojump_clock: MockClock) -> None:
    cluster = site.cluster
    async with Client(cluster.config, "CA", connect=site.connect) as kv, kv.watch() as changes:
        assert await next_of(changes) == Change(None)
        for other in ("VA", "IR"):
            cluster.network.cut("CA", other)
        began_s = trio.current_time()
        assert await next_of(changes) == Change(None)
        assert trio.current_time() - began_s <= 3 * BEAT_S
