"""An initial member of an older cluster that starts for the first time after a change of epoch."""

import pytest
import trio

from epaxos import Rejected
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.cases import slow_except
from tests.support.cluster import History, set_world, small, until
from tests.support.members import named, put, start_early, wipe

pytestmark = pytest.mark.trio


async def start_and_change(cluster, *names):
    set_world(cluster)
    await start_early(cluster, *names)
    await cluster.replicas["CA"].local_reads("")
    await put(cluster, "CA")


@pytest.mark.parametrize("protocol", slow_except(["epaxos", "raft", "paxos", "vr", "zab"], "epaxos", "raft"))
async def test_latecomer_becomes_a_voter_by_itself(autojump_clock, cluster_text, protocol):
    async with open_cluster(small(cluster_text(3), protocol), History) as cluster:
        await start_and_change(cluster, "CA", "VA")
        cluster.launch("IR")
        await until(lambda: "IR" in cluster.replicas)
        assert "starts for the first time" in cluster.events("IR", "learning")[-1]["text"]
        await cluster.stop("CA")
        await trio.sleep(10)
        assert await put(cluster, "IR") == 2


async def test_two_latecomers_become_voters_at_once(autojump_clock, cluster_text):
    async with open_cluster(config := small(cluster_text(5)), History) as cluster:
        await start_and_change(cluster, *config.names[:3])
        for name in config.names[3:]:
            cluster.launch(name)
        await until(lambda: len(cluster.replicas) == 5)
        assert named(cluster, "CA") == " ".join(config.names)


async def test_learner_that_asked_to_join_waits_for_the_operator(autojump_clock, cluster_text):
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        await start_and_change(cluster, "CA", "VA")
        cluster.launch("IR", join=True)
        await trio.sleep(20)
        assert named(cluster, "CA", "learner") == "IR"
        await cluster.replicas["CA"].replace_member("IR")


@pytest.mark.usefixtures("unsaved_stops")
async def test_new_disk_of_a_voter_that_was_met_waits_for_the_operator(autojump_clock, cluster_text):
    async with open_cluster(config := small(cluster_text(5)), History) as cluster:
        await start_and_change(cluster, *config.names[:4])
        await wipe(cluster, "IR")
        await trio.sleep(20)
        assert named(cluster, "CA", "learner") == "IR" and "IR" not in cluster.replicas


async def test_voters_log_why_a_latecomer_waits_and_the_remedy_works(autojump_clock, cluster_text):
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        await start_and_change(cluster, "CA", "VA")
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


@pytest.mark.parametrize("at", ["CA", "VA"])
@pytest.mark.parametrize("moment", ["before", "during", "after"])
async def test_replace_succeeds_around_the_promotion_of_a_latecomer(autojump_clock, cluster_text, at, moment):
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        await start_and_change(cluster, "CA", "VA")
        cluster.launch("IR")
        await until(lambda: moment != "during" or any(each.changes.active for each in cluster.replicas.values()))
        await until(lambda: moment != "after" or "IR" in cluster.replicas)
        await cluster.replicas[at].replace_member("IR", timeout_s=5)
        await until(lambda: "IR" in cluster.replicas)
        assert await put(cluster, "IR") == 2


async def test_replace_moves_a_site_that_was_just_promoted(autojump_clock, cluster_text):
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        await start_and_change(cluster, "CA", "VA")
        await cluster.start("IR")
        await trio.sleep(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.replicas["CA"].replace_member, "IR")
            await trio.sleep(2)
            cluster.add("new", "IR")
            cluster.launch("new", join=True)
        await until(lambda: "new" in cluster.replicas)


async def test_replace_needs_a_learner_long_after_the_promotion(autojump_clock, cluster_text, monkeypatch):
    monkeypatch.setattr("epaxos.node.membership.steps.PROMOTED_S", 2)
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        await start_and_change(cluster, "CA", "VA")
        await cluster.start("IR")
        await trio.sleep(3)
        await cluster.replicas["CA"].settle()
        with pytest.raises(Rejected, match="no learner IR"):
            await cluster.replicas["CA"].replace_member("IR", timeout_s=1)


async def test_voter_without_a_quorum_does_not_ask_to_start_the_latecomer(autojump_clock, cluster_text):
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        await start_and_change(cluster, "CA", "VA")
        await cluster.stop("CA")
        cluster.launch("IR")
        await until(lambda: cluster.events("VA", "change_postponed"))
        assert "no quorum: start CA. " in cluster.events("VA", "change_postponed")[0]["text"]
        await cluster.start("CA")
        await until(lambda: "IR" in cluster.replicas)
