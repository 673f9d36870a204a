"""Results count wherever commands do: every entry keeps its own, and they overrun no disk."""

from contextlib import nullcontext
from dataclasses import replace
from unittest import mock

import pytest
import trio

import epaxos
from epaxos.engine.apply import applier, results
from epaxos.engine.apply.applied_log import within
from epaxos.machines.interface import PlainLog
from epaxos.node.backup import export
from epaxos.testing import cluster as open_test_cluster
from epaxos.testing.virtual.disk import VirtualStore
from tests.support.cases import slow_except
from tests.support.internal_limits import internal_limits

pytestmark = pytest.mark.trio

KIB = 1 << 10
MIB = 1 << 20


class Padder(epaxos.VersionedMachine):
    """Answers a number with so many bytes."""

    def apply(self, command):
        return bytes(int(command))


def asking(sizes, key=b"k"):
    return [(b"%d" % each, [key]) for each in sizes]


async def logged_sizes(replica):
    return [len(each.result) async for each in replica.log(follow=False)]


async def test_every_result_of_a_list_with_20_mb_is_logged(autojump_clock):
    async with open_test_cluster(Padder, sites=["CA"]) as cluster:
        ca = cluster.replicas["CA"]
        for _ in range(20):  # so that admission expects small results
            await ca.propose(b"1", writes=[b"k"])
        await ca.propose_many(asking([5_000] * 4_000))
        assert await logged_sizes(ca) == [1] * 20 + [5_000] * 4_000


async def test_result_that_the_log_lacks_raises_and_small_ones_stay(autojump_clock):
    with internal_limits(logged_reply_bytes=100):
        async with open_test_cluster(Padder, sites=["CA"]) as cluster:
            ca = cluster.replicas["CA"]
            await ca.propose_many(asking([64 * KIB, 200 * KIB, 0]))
            kept, lacking, empty = [each async for each in ca.log(follow=False)]
    assert (len(kept.result), empty.result) == (64 * KIB, b"")
    with pytest.raises(epaxos.Unknown, match=f"entry {lacking.id} has taken effect"):
        _ = lacking.result
    assert lacking.id in repr(lacking)


@pytest.mark.parametrize(
    ("log_bytes", "count", "is_whole"), [(8 * MIB, 8, True), (8 * MIB, 9, False), (7 * MIB, 2, False)]
)
async def test_large_log_takes_eight_times_the_results_of_a_batch(autojump_clock, log_bytes, count, is_whole):
    with internal_limits(logged_reply_bytes=MIB):
        async with open_test_cluster(Padder, sites=["CA"], limits={"log_bytes": log_bytes}) as cluster:
            ca = cluster.replicas["CA"]
            await ca.propose_many(asking([MIB] * count))
            entries = [each async for each in ca.log(follow=False)]
    with nullcontext() if is_whole else pytest.raises(epaxos.Unknown):
        assert [len(each.result) for each in entries] == [MIB] * count


@pytest.mark.parametrize(("source", "target"), [(MIB, "all"), ("all", MIB)])
async def test_backup_with_large_results_restores_with_another_log_bytes(make_config, tmp_path, source, target):
    def retaining(log_bytes):
        return replace(config, limits=replace(config.limits, log_bytes=log_bytes))

    config = make_config(1)
    with internal_limits(logged_reply_bytes=300 * KIB):
        async with epaxos.open_replica(retaining(source), "CA", Padder, data=tmp_path / "old") as ca:
            await ca.propose_many(asking([3, 200 * KIB, 200 * KIB]))
            await ca.backup(tmp_path / "backup")
        restored = epaxos.restore(tmp_path / "backup", retaining(target), "CA", data=tmp_path / "new")
        config = replace(config, cluster_id=restored["cluster_id"])
        async with epaxos.open_replica(retaining(target), "CA", Padder, data=tmp_path / "new") as ca:
            assert await ca.propose(b"1", writes=[b"k"], retry_s=60) == b"\0"


async def test_admission_cuts_batches_by_the_size_of_recent_results(autojump_clock):
    with internal_limits(batch_reply_bytes=MIB):
        async with open_test_cluster(Padder) as cluster:
            ca = cluster.replicas["CA"]
            await ca.propose(b"%d" % (256 * KIB), writes=[b"k"])
            sizes = [256 * KIB + at for at in range(30)]
            assert [*map(len, await ca.propose_many(asking(sizes), retry_s=60))] == sizes
            entries = [each async for each in ca.log(follow=False)][1:]
    batches = [each.id.rpartition(".")[0] for each in entries]
    assert [len(each.result) for each in entries] == sizes
    assert max(map(batches.count, batches)) <= 4


@pytest.mark.parametrize("protocol", slow_except(["epaxos", "raft"], "epaxos"))
@pytest.mark.parametrize("absence", ["stalled disk", "stopped", "another epoch", "no machine"])
async def test_results_of_missed_commands_overrun_no_disk(autojump_clock, monkeypatch, protocol, absence):
    machine = mock.Mock(side_effect=Padder)
    backlogs = []
    write = VirtualStore.write
    monkeypatch.setattr(
        VirtualStore, "write", lambda store, batch: write(store, batch) or backlogs.append(store.backlog_bytes)
    )
    with internal_limits(unsynced_reply_bytes=MIB, history_page_bytes=10 * KIB):
        async with open_test_cluster(lambda: machine(), protocol=protocol) as cluster:
            ca, disk = cluster.replicas["CA"], cluster._sites.disks["IR"]
            await cluster.stop("IR")
            if absence == "no machine":
                machine.side_effect = PlainLog
            if absence in ("stalled disk", "no machine"):
                await cluster.start("IR")
            if absence == "stalled disk":
                disk.stick()
            machine.side_effect = Padder
            for _ in range(60):
                await ca.propose(b"%d" % (200 * KIB), writes=[b"k"], retry_s=60)
            if absence == "another epoch":
                await ca.switch_protocol("paxos")
            if absence == "no machine":
                await trio.sleep(5)
                await cluster.stop("IR")
            if absence == "stalled disk":
                disk.release()
            else:
                await cluster.start("IR")
            await cluster.replicas["IR"].propose(b"1", writes=[b"k"], retry_s=60)
            assert await logged_sizes(cluster.replicas["IR"]) == [200 * KIB] * 60 + [1]
    assert max(backlogs) < 2 * MIB


@pytest.mark.parametrize(("logger", "exporter"), [("this", "this"), ("older", "older"), ("this", "older")])
async def test_backup_with_large_results_restores_whichever_release_has_made_it(
    make_config, monkeypatch, tmp_path, logger, exporter
):
    config = make_config(1)
    sizes = [3, 50 * KIB, 50 * KIB, 300 * KIB]
    summed_bytes = 120 * KIB if logger == "older" else 80 * KIB
    monkeypatch.setattr(results, "SUMMED_BYTES", summed_bytes)
    monkeypatch.setattr(export, "SUMMED_BYTES", summed_bytes if exporter == "this" else 1 << 40)
    with internal_limits(logged_reply_bytes=1):
        with monkeypatch.context() as older:
            if logger == "older":
                older.setattr(applier, "logged_replies", lambda replies, _: within(replies, summed_bytes))
            async with epaxos.open_replica(config, "CA", Padder, data=tmp_path / "old") as ca:
                await ca.propose_many(asking(sizes), retry_s=60)
                await ca.backup(tmp_path / "backup")
        restored = epaxos.restore(tmp_path / "backup", config, "CA", data=tmp_path / "new")
        config = replace(config, cluster_id=restored["cluster_id"])
        async with epaxos.open_replica(config, "CA", Padder, data=tmp_path / "new") as ca:
            await ca.propose(b"1", writes=[b"k"], retry_s=60)
            entries = [each async for each in ca.log(follow=False)]
    assert [len(each.result) for each in entries[:3]] == sizes[:3]
