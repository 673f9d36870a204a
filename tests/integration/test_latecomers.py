"""An initial member that starts for the first time after a change of epoch."""

import pytest
import trio

from epaxos.testing.virtual.cluster import open_cluster
from tests.support.cluster import History, set_world, small, until
from tests.support.members import named, put, wipe

pytestmark = pytest.mark.trio


async def start_early(cluster, *names):
    set_world(cluster)
    await cluster.start(*names)
    await cluster.replicas["CA"].local_reads("")
    await put(cluster, "CA")


@pytest.mark.parametrize("protocol", ["epaxos", "raft", "paxos", "vr", "zab"])
async def test_latecomer_becomes_a_voter_by_itself(autojump_clock, cluster_text, protocol):
    async with open_cluster(small(cluster_text(3), protocol), History) as cluster:
        await start_early(cluster, "CA", "VA")
        cluster.launch("IR")
        await until(lambda: "IR" in cluster.replicas)
        assert "starts for the first time" in cluster.events("IR", "learning")[-1]["text"]
        await cluster.stop("CA")
        await trio.sleep(10)
        assert await put(cluster, "IR") == 2


async def test_two_latecomers_become_voters_at_once(autojump_clock, cluster_text):
    async with open_cluster(config := small(cluster_text(5)), History) as cluster:
        await start_early(cluster, *config.names[:3])
        for name in config.names[3:]:
            cluster.launch(name)
        await until(lambda: len(cluster.replicas) == 5)
        assert named(cluster, "CA") == " ".join(config.names)


async def test_learner_that_asked_to_join_waits_for_the_operator(autojump_clock, cluster_text):
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        await start_early(cluster, "CA", "VA")
        cluster.launch("IR", join=True)
        await trio.sleep(20)
        assert named(cluster, "CA", "learner") == "IR"
        await cluster.replicas["CA"].replace_member("IR")


async def test_new_disk_of_a_voter_that_was_met_waits_for_the_operator(autojump_clock, cluster_text):
    async with open_cluster(config := small(cluster_text(5)), History) as cluster:
        await start_early(cluster, *config.names[:4])
        await wipe(cluster, "IR")
        await trio.sleep(20)
        assert named(cluster, "CA", "learner") == "IR" and "IR" not in cluster.replicas


async def test_voters_log_why_a_latecomer_waits_and_the_remedy_works(autojump_clock, cluster_text):
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        await start_early(cluster, "CA", "VA")
        await cluster.stop("CA")
        cluster._make = type("NewFormat", (History,), {"snapshot_version": 1})
        await cluster.start("CA")
        for _ in range(3):
            await cluster.replicas["CA"].snapshot(fresh=True)
        cluster.launch("IR")
        await until(lambda: "source='CA'" in str(cluster.events("CA", "change_postponed")))
        await cluster.stop("IR")
        cluster.launch("IR", source="CA")
        await until(lambda: "IR" in cluster.replicas)
        assert await put(cluster, "IR") == 2
