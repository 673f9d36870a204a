"""An initial member on an empty disk tells a new cluster from one that exists without it."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from epaxos.testing.virtual.disk import VirtualDisk
from tests.conftest import MakeConfig
from tests.support.cluster import running, until
from tests.support.members import join, named, put

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_a_wiped_sole_initial_member_joins_the_cluster_that_has_grown(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str
) -> None:
    async with running(replace(make_config(1), protocol=protocol)) as cluster:
        join(cluster, "VA")
        join(cluster, "IR")
        await cluster.replicas["CA"].add_members("VA", "IR")
        await put(cluster, "CA")
        await cluster.stop("CA")
        await trio.sleep(10)  # the pauses between the calls reach their limit
        cluster.disks["CA"] = VirtualDisk(sync_us=1_000)
        cluster.network.delay(us=1_000_000)
        cluster.launch("CA")
        await trio.sleep(0.1)
        await cluster.stop("CA")  # an interrupted first start leaves the disk as empty as it was
        cluster.network.delay(us=20_000)
        await trio.sleep(10)
        cluster.launch("CA")
        await until(lambda: cluster.failures or named(cluster, "VA", "learner"))
        assert not cluster.failures
        await cluster.replicas["VA"].replace_member("CA")
        await until(lambda: "CA" in cluster.replicas)
        assert await put(cluster, "CA") == 2


async def test_a_sole_initial_member_with_records_waits_for_no_caller(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(1)) as cluster:
        await put(cluster, "CA")
        await cluster.stop()
        began_s = trio.current_time()
        await cluster.start()
        assert trio.current_time() - began_s < cluster.config.limits.reconnect_max_ms / 1_000
