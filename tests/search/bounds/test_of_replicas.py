"""Whole replicas do the same on the far side of a bound that only cuts their work into pieces."""

import pytest

import epaxos
from epaxos.engine.snapshot import merger
from epaxos.node.membership import steps
from epaxos.node.membership.change import ChangeRequest
from epaxos.node.peers import links
from epaxos.testing import cluster
from tests.support.cluster import History, until
from tests.support.internal_limits import internal_limits

pytestmark = pytest.mark.trio

NO_LOG = {"log_bytes": 0, "away_bytes": 0}


async def write(replica, count, size_bytes=0):
    for number in range(count):
        await replica.propose(b"%d" % number + bytes(size_bytes), writes=[b"k"], retry_s=30)


async def length(replica):
    return int(await replica.read(b"?", reads=[b"k"], retry_s=30))


async def test_a_snapshot_is_written_fetched_deleted_and_read_in_small_steps(autojump_clock, monkeypatch):
    monkeypatch.setattr("epaxos.engine.snapshot.write_pace.UNSYNCED_BYTES", 1)
    monkeypatch.setattr("epaxos.engine.snapshot.fetch.PARTS_MAX", 5)
    monkeypatch.setattr("epaxos.engine.snapshot.snapshots.DELETED_AT_ONCE", 2)
    monkeypatch.setattr("epaxos.node.consumer.LIST_BYTES_MAX", 100_000)
    async with cluster(History, limits=NO_LOG) as sites:
        await sites.stop("IR")
        for count in 1, 20, 0, 0:
            await write(sites.replicas["CA"], count, 50_000)
            snapshot = await sites.replicas["CA"].snapshot(fresh=True)
        (copy := History()).load(snapshot.chunks)
        await sites.start("IR")
        assert len(copy.commands) == await length(sites.replicas["IR"]) == 21


async def test_an_inbox_is_full_at_its_limit_until_the_next_turn(autojump_clock):
    async with cluster(History, limits={"inbox_messages": 16}) as sites:
        driver = sites.replicas["CA"].dispatcher.driver
        for _ in range(16):
            driver._tell_backlog()
        assert driver._inbox.is_full()
        await write(sites.replicas["CA"], 1)
        assert not driver._inbox.is_full()


async def test_a_voter_pulls_and_stages_what_it_has_missed_in_small_pieces(autojump_clock):
    with internal_limits(staged_bytes=100):
        async with cluster(History) as sites:
            await sites.stop("IR")
            await write(sites.replicas["CA"], 10, 100)
            await sites.replicas["CA"].switch_protocol("raft")
            await sites.start("IR")
            assert await length(sites.replicas["IR"]) == 10


async def test_a_backup_is_read_and_restored_in_small_pieces(autojump_clock, monkeypatch, tmp_path, cluster_text):
    monkeypatch.setattr("epaxos.node.backup.export.SCAN_BYTES", 3)
    monkeypatch.setattr("epaxos.node.backup.restore.SEGMENT_BYTES", 2_000)
    async with cluster(History) as sites:
        await write(sites.replicas["CA"], 10, 500)
        await sites.replicas["CA"].backup(tmp_path / "backup")
    config = epaxos.Config.parse(cluster_text(1))
    report = epaxos.restore(tmp_path / "backup", config, "CA", data=tmp_path / "CA")
    epaxos.load_state(tmp_path / "backup", copy := History())
    assert report["backup"]["complete"] and len(copy.commands) == 10
    monkeypatch.setattr("epaxos.node.backup.file._HELD_BYTES_MAX", 500)
    with pytest.raises(epaxos.StorageError, match="no valid manifest"):
        epaxos.restore(tmp_path / "backup", config, "CA", data=tmp_path / "again")


async def test_the_index_of_keys_begins_a_new_stretch_before_its_cursors_overflow(autojump_clock, monkeypatch):
    monkeypatch.setattr("epaxos.engine.log.key_index._SPAN_MAX", 4 << 32)
    with internal_limits(history_page_bytes=1):
        async with cluster(History) as sites:
            await write(sites.replicas["CA"], 10)
            for _ in range(2):  # the second loop uses the index
                entries = sites.replicas["CA"].log(key=b"k", follow=False)
                assert [int(entry.payload) async for entry in entries] == list(range(10))


async def test_a_replica_remembers_only_its_last_changes(autojump_clock):
    async with cluster(History) as sites:
        jobs = sites.replicas["CA"].changes
        for token in map(str, range(steps.JOBS_KEPT + 1)):
            jobs.start(token, ChangeRequest(protocol="raft"), 10, dry_run=True)
            await until(lambda: jobs.poll(token)["state"] == "done")  # noqa: B023
        assert list(jobs._jobs) == [str(number + 1) for number in range(steps.JOBS_KEPT)]


async def test_a_replica_remembers_the_complaints_about_only_so_many_hosts(autojump_clock):
    async with cluster(History) as sites:
        own = sites.replicas["CA"].dispatcher.driver.links
        for host in range(2 * links.MAX_COMPLAINTS):
            own._complain("peer_refused", f"host{host}:1", "it is not a replica")
            assert 0 < len(own._complaints) <= links.MAX_COMPLAINTS


async def test_a_log_whose_cursors_would_overflow_a_page_is_not_merged(autojump_clock, monkeypatch):
    monkeypatch.setattr(merger, "SPAN_MAX", 8 << 32)
    monkeypatch.setattr(merger.Merger, "_copies", True)
    async with cluster(History) as sites:
        own = sites.replicas["CA"].dispatcher.driver.engine.checkpoints.merger
        await write(sites.replicas["CA"], 1)
        assert own.keeps_own
        await write(sites.replicas["CA"], 8)
        assert not own.keeps_own


async def test_a_link_is_not_read_while_it_holds_much_for_a_rising_version(autojump_clock, monkeypatch):
    monkeypatch.setattr("epaxos.node.peers.connections.HELD_BYTES", 1_000)
    async with cluster(History) as sites:
        version = sites.replicas["IR"].dispatcher.driver.rollback_check.version
        with monkeypatch.context() as rising:
            rising.setattr(version, "on_agreement", lambda: None)
            version.is_rising = True
            await write(sites.replicas["CA"], 5, 500)
            assert version.after_rise
        version.on_agreement()
        assert await length(sites.replicas["IR"]) == 5
