"""Sites whose first `cluster.toml` differs bootstrap one cluster at most."""

from contextlib import asynccontextmanager
from itertools import permutations

import pytest
import trio

from epaxos.testing.virtual.cluster import open_cluster
from epaxos.testing.virtual.disk import VirtualDisk
from tests.support.cluster import History, set_world, small
from tests.support.members import put

pytestmark = pytest.mark.trio


@asynccontextmanager
async def started(cluster_text, sizes, order, pause_s=0):
    """Start the sites in that order. `sizes` has the number of replicas in the file of each."""
    async with open_cluster(small(cluster_text(5)), History) as cluster:
        set_world(cluster)
        for at in order:
            name = cluster.config.names[at]
            cluster.files[name] = small(cluster_text(sizes[at]))
            cluster.launch(name)
            await trio.sleep(pause_s)
        await trio.sleep(3)
        yield cluster


async def check_one_cluster(cluster_text, order, pause_s):
    async with started(cluster_text, (3, 3, 5, 5, 5), order, pause_s) as cluster:
        ready = [name for name, replica in cluster.replicas.items() if replica.status()["ready"]]
        assert len({cluster.files[name].names for name in ready}) <= 1, order


@pytest.mark.parametrize(("order", "pause_s"), [(range(5), 0), ((4, 3, 2, 1, 0), 1), ((3, 4, 0, 1, 2), 1)])
async def test_two_files_bootstrap_one_cluster_at_most(autojump_clock, cluster_text, order, pause_s):
    await check_one_cluster(cluster_text, order, pause_s)


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [0, 0.02, 1])
async def test_two_files_bootstrap_one_cluster_at_most_in_any_order(autojump_clock, cluster_text, pause_s):
    for order in permutations(range(5)):
        if order.index(0) < order.index(1) and order.index(3) < order.index(4):  # the other orders are mirror images
            await check_one_cluster(cluster_text, order, pause_s)


@pytest.mark.parametrize("loses_disk", [False, True])
async def test_rival_still_counts_while_it_is_down_or_a_learner(autojump_clock, cluster_text, loses_disk):
    async with started(cluster_text, (3, 3, 5, 5, 5), (4, 3, 2, 1, 0), 1) as cluster:
        assert await put(cluster, "IR") == 1
        await cluster.stop(*cluster.config.names[2:])
        if loses_disk:
            cluster.disks["IR"] = VirtualDisk()
            cluster.launch("IR", join=True)
        await trio.sleep(5 if loses_disk else 70)
        assert not cluster.replicas["CA"].status()["ready"]


@pytest.mark.parametrize("restarted", [("IR",), ("CA", "VA")])
async def test_bootstrap_resumes_after_a_restart_with_one_file(autojump_clock, cluster_text, restarted):
    async with started(cluster_text, (3, 3, 5), (2, 1, 0), 1) as cluster:
        assert "might bootstrap a second cluster" in str(cluster.events("CA", "peer_refused"))
        await cluster.stop(*sorted({"IR", *restarted}))
        cluster.files["IR"], cluster.disks["IR"] = cluster.files["CA"], VirtualDisk()
        await cluster.start(*restarted)
        await trio.sleep(2)
        assert await put(cluster, "CA") == 1


@pytest.mark.parametrize("sizes", [(4, 3, 3), (3, 5, 5, 5)])
async def test_rival_in_a_minority_does_not_delay_the_bootstrap(autojump_clock, cluster_text, sizes):
    async with started(cluster_text, sizes, range(len(sizes))) as cluster:
        assert await put(cluster, "VA") == 1
