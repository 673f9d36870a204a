"""Replicas link only if they know no member by different disks. Only an older release bootstraps one id twice."""

from contextlib import asynccontextmanager

import pytest
import trio

from epaxos.errors import StateFetched
from epaxos.testing.virtual.cluster import open_cluster
from epaxos.testing.virtual.disk import VirtualDisk
from tests.support.cluster import History, set_world, small, until
from tests.support.members import put, start_early

pytestmark = pytest.mark.trio


@asynccontextmanager
async def second_bootstrap(cluster_text):
    """CA and VA have taken a write. Now CA runs without its volume, with IR. Yield the cluster and that volume."""
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        set_world(cluster)
        await start_early(cluster, "CA", "VA")
        await put(cluster, "CA", b"first")
        await trio.sleep(1)
        await cluster.stop()
        volume, cluster.disks["CA"] = cluster.disks["CA"], VirtualDisk()
        await start_early(cluster, "CA", "IR")
        await trio.sleep(1)
        yield cluster, volume


async def test_sites_of_two_bootstraps_do_not_link(autojump_clock, cluster_text):
    async with second_bootstrap(cluster_text) as (cluster, _):
        await put(cluster, "IR", b"second")
        await cluster.start("VA")
        await trio.sleep(3)
        assert "choose one" in cluster.disks["CA"].unusable
        assert not cluster.events("VA", "peer_up")[1:]
        assert "`epaxos recover` your side" in str(cluster.events("IR", "peer_refused")), "the verdict is not cut"


@pytest.mark.parametrize("order", [("IR", "CA"), ("CA", "IR")])
async def test_volume_that_has_had_no_link_since_its_start_is_not_marked(autojump_clock, cluster_text, order):
    async with second_bootstrap(cluster_text) as (cluster, volume):
        await put(cluster, "IR", b"second")
        await cluster.stop()
        cluster.disks["CA"] = volume
        for name in order:
            cluster.launch(name)
            await trio.sleep(2)
        assert "IR knows this replica by another disk" in str(cluster.failures["CA"])
        await cluster.stop()
        await cluster.start("CA", "VA")
        await put(cluster, "CA", b"third")
        assert cluster.machines["CA"].commands == [b"first", b"third"]


@pytest.mark.usefixtures("unsaved_stops")
async def test_directory_without_records_changes_sides(autojump_clock, cluster_text):
    async with second_bootstrap(cluster_text) as (cluster, _):
        await cluster.start("VA")
        await until(lambda: "CA" in cluster.failures and "IR" in cluster.failures)
        assert isinstance(cluster.failures["IR"], StateFetched)
        await cluster.start("IR")
        assert await put(cluster, "IR") == 2


@pytest.mark.usefixtures("unsaved_stops")
async def test_learner_without_records_stays_the_witness_of_a_lost_disk(autojump_clock, cluster_text):
    """Only VA and IR have the second write, and lose their volumes in turn. CA has never met IR."""
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        set_world(cluster)
        await start_early(cluster, "CA", "VA")
        await put(cluster, "CA", b"first")
        await trio.sleep(1)
        await cluster.stop("CA")
        await cluster.start("IR")
        await put(cluster, "IR", b"second")
        await cluster.stop("VA")
        cluster.network.delay(us=50_000)
        cluster.disks["VA"] = VirtualDisk()
        cluster.launch("VA", join=True)
        await until(lambda: cluster.disks["VA"].known("IR"))  # it has copied nothing yet
        await cluster.stop("IR")
        volume, cluster.disks["IR"] = cluster.disks["IR"], VirtualDisk()
        for name in ("IR", "CA"):
            cluster.launch(name)
            await trio.sleep(2)
        assert "VA" not in cluster.failures
        assert cluster.disks["VA"].known("IR").disk == volume.id
        assert "choose one" in str(cluster.events("VA", "peer_refused"))


async def test_late_site_between_two_sides_joins_neither_and_points_to_the_remedy(autojump_clock, cluster_text):
    async with open_cluster(small(cluster_text(5)), History) as cluster:
        set_world(cluster)
        for third in ("IR", "OR"):
            cluster.disks.update(CA=VirtualDisk(), VA=VirtualDisk())
            await start_early(cluster, "CA", "VA", third)
            await put(cluster, third)
            await cluster.stop()
        await cluster.start("IR", "OR")
        cluster.launch("JP")
        await trio.sleep(2)
        assert not cluster.events("JP", "peer_up")
        assert "follow the events `peer_refused` of" in str(cluster.events("JP", "peer_refused"))
        assert all("choose one" in str(cluster.events(name, "peer_refused")) for name in ("IR", "OR"))


async def test_disk_that_is_met_later_becomes_known_over_existing_links(autojump_clock, cluster_text):
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        set_world(cluster)
        await start_early(cluster, "CA", "VA")
        await put(cluster, "CA")
        cluster.network.cut("VA", "IR")
        await cluster.start("IR")
        await trio.sleep(2)
        assert cluster.disks["VA"].known("IR").disk == cluster.disks["IR"].id
        assert cluster.disks["IR"].known("VA").disk == cluster.disks["VA"].id


@pytest.mark.parametrize("change", ["replace", "remove"])
async def test_forgotten_directory_of_a_former_voter_is_refused(autojump_clock, cluster_text, change):
    async with open_cluster(small(cluster_text(3)), History) as cluster:
        set_world(cluster)
        await start_early(cluster)
        await put(cluster, "CA", b"trial")
        await cluster.stop()
        cluster.disks.update(CA=VirtualDisk(), VA=VirtualDisk())
        await start_early(cluster, "CA", "VA")
        await put(cluster, "CA")
        if change == "replace":
            cluster.add("IR2", "IR")
            cluster.launch("IR2", join=True)
            await cluster.replicas["CA"].replace_member("IR")
        else:
            await cluster.replicas["CA"].remove_members("IR")
        await put(cluster, "VA")
        cluster.launch("IR")
        await trio.sleep(5)
        assert not cluster.failures
        await cluster.stop("CA")
        await cluster.start("CA")
        assert await put(cluster, "CA") == 3
        assert "second cluster" in str(cluster.events("CA", "peer_refused"))
