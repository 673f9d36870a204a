"""A disk is lost while the two other voters run different `snapshot_version`s."""

import pytest
import trio

import epaxos
from tests.support.cluster import History, running, small, until
from tests.support.members import put, wipe

pytestmark = pytest.mark.trio


class NewFormat(History):
    snapshot_version = 1


@pytest.mark.parametrize("remedy", ["source", "deploy"])
async def test_replace_names_mixed_snapshot_versions_and_both_remedies_work(autojump_clock, cluster_text, remedy):
    async with running(small(cluster_text(3))) as cluster:
        await cluster.stop("CA", "IR")
        cluster._make = NewFormat
        await cluster.start("CA")
        for _ in range(3):
            await put(cluster, "CA")
            before = (await cluster.replicas["CA"].snapshot(fresh=True)).checkpoint
        await wipe(cluster, "IR")
        with pytest.raises(epaxos.Rejected, match=r"differ in their snapshot_version.*source='CA'"):
            await cluster.replicas["CA"].replace_member("IR")
        await trio.sleep(30)
        assert cluster.replicas["CA"].status()["checkpoints"]["executed"] <= before + 3, "snapshots in vain"

        if remedy == "source":
            await cluster.stop("IR")
            cluster.launch("IR", source="CA")
        else:
            await cluster.stop("VA")
            await cluster.start("VA")
        await cluster.replicas["CA"].replace_member("IR")
        await until(lambda: "IR" in cluster.replicas)
        assert await put(cluster, "IR") == 4
