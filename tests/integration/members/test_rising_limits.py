"""Limits are raised one replica at a time, with large commands in flight."""

import pytest

from tests.support.cluster import History, running, small, until
from tests.support.filler import filler
from tests.support.members import put, restart

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
@pytest.mark.usefixtures("unsaved_stops")
async def test_replica_with_low_limits_takes_and_relays_a_large_batch(autojump_clock, cluster_text, protocol):
    text, retained = cluster_text(3), {"checkpoint_bytes": 32 << 20}
    async with running(small(text, protocol, link_queue_bytes=2 << 20, **retained)) as cluster:
        cluster.files["CA"] = small(text, protocol, batch_bytes=3 << 20, frame_bytes=4 << 20, **retained)
        await put(cluster, "IR")
        await restart(cluster, History, "CA")
        await put(cluster, "CA")
        await cluster.stop("IR")
        await cluster.replicas["CA"].barrier()
        assert await put(cluster, "CA", filler(2_200_000)) == 3
        await cluster.stop("CA")
        await cluster.start("IR")
        assert await put(cluster, "IR") == 4


async def test_read_replica_gets_a_command_above_the_link_queue_of_its_source(autojump_clock, cluster_text):
    text, retained = cluster_text(2), {"checkpoint_bytes": 64 << 20}
    async with running(small(text, link_queue_bytes=2 << 20, **retained)) as cluster:
        cluster.files["CA"] = small(text, batch_bytes=15 << 20, frame_bytes=16 << 20, **retained)
        await restart(cluster, History, "CA")
        cluster.add("JP")
        cluster.network.delay("VA", "JP", us=50_000)  # so that the window of a pull outgrows the queue
        cluster.network.wire("VA", "JP").window_bytes = 1 << 20
        cluster.launch("JP", read_replica=True, source="VA")
        await until(lambda: "JP" in cluster.replicas)
        await put(cluster, "CA", command := filler(14_000_000))
        entry = await cluster.replicas["JP"].log().poll(10)
        assert entry is not None and entry.payload == command
        links = cluster.replicas["VA"].dispatcher.driver.membership.roster.peers.values()
        assert next(each for each in links if each.name == "JP").outbox.dropped, "the queue has overflowed"
