"""A cluster that has run no command, or none since its log was compacted: its backups, and its first version."""

import pytest
import trio

import epaxos
from epaxos.machines.interface import PlainLog
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.backups import without_threads
from tests.support.cluster import running, set_world, small

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("is_compacted", [False, True])
async def test_a_stale_backup_of_a_plain_log_without_entries_reports_no_damage(
    autojump_clock, cluster_text, tmp_path, is_compacted
):
    async with running(small(cluster_text(3)), PlainLog) as cluster:
        replica = cluster.replicas["CA"]
        if is_compacted:
            await replica.append(b"x", key=b"k")
            await replica.snapshot(fresh=True)
            await trio.sleep(5)
        with without_threads():
            summary = await replica.backup(tmp_path / "backup", from_memory=True)
        assert summary["history"] == [int(is_compacted)] * 2 and not any(summary["commands"].values())


class Old(epaxos.VersionedMachine):
    def apply(self, command):
        return b"%d" % self.version_in_force


class New(Old):
    machine_version = 2


@pytest.mark.parametrize(("at_read_replica", "answer"), [(New, b"2"), (Old, b"1")])
async def test_a_new_cluster_serves_whatever_code_its_read_replica_has(
    autojump_clock, cluster_text, at_read_replica, answer
):
    config, classes = small(cluster_text(4) + "read_replica = true\n"), [New, New, New, at_read_replica]
    async with open_cluster(config, lambda: classes.pop()()) as cluster:
        set_world(cluster)
        cluster.launch(config.names[3])
        await trio.sleep(0.1)
        await cluster.start(*config.voters)
        await trio.sleep(3)
        assert await cluster.replicas["CA"].propose(b"x") == answer


async def test_a_majority_of_a_new_cluster_serves_under_the_version_of_its_code(autojump_clock, cluster_text):
    async with open_cluster(small(cluster_text(3)), New) as cluster:
        set_world(cluster)
        await cluster.start()
        await cluster.stop("IR")
        assert await cluster.replicas["CA"].propose(b"x") == b"2"
