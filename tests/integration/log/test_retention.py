"""A replica retains its entries with their results, and hands them on to new disks, backups and recoveries."""

from dataclasses import replace
from unittest import mock

import pytest
import trio
import trio.testing

import epaxos
from epaxos import cli
from epaxos.engine.apply import applied_log
from epaxos.engine.log.fetched import parts_of
from epaxos.engine.snapshot.pins import PIN_US
from epaxos.engine.snapshot.retention import DOUBTED
from epaxos.engine.snapshot.snapshots import part_key, reset_records
from epaxos.engine.submission import Damaged
from epaxos.machines.interface import PlainLog
from epaxos.node.backup.file import open_backup, verify
from epaxos.node.config import Config
from epaxos.node.observe.health import Health
from epaxos.testing import cluster as open_test_cluster
from epaxos.testing.virtual.disk import VirtualDisk
from tests.support.cluster import KIB, running, small, until
from tests.support.members import reset
from tests.support.plain_log import append, replace_disk

pytestmark = pytest.mark.trio

LIMITS = {"checkpoint_bytes": 64 * KIB, "away_bytes": 0}


class Counter(epaxos.VersionedMachine):
    """Numbers its commands, and refuses those that begin with `no`."""

    machine_version = 2

    def __init__(self):
        self.count = 0

    def apply(self, command):
        if command.startswith(b"no"):
            raise epaxos.Refused("no")
        self.count += command != b"?"
        return b"%d" % self.count

    def save(self):
        return [b"%d" % self.count]

    def load(self, chunks):
        self.count = int(b"".join(chunks))


async def count(replica, times):
    for _ in range(times):
        await replica.propose(bytes(8 * KIB), writes=[b"k"], retry_s=30)
        with pytest.raises(epaxos.Refused):
            await replica.propose(b"no", writes=[b"k"], retry_s=30)


async def outcomes(replica, key=None, after=""):
    entries = replica.log(after, key=key, follow=False, refused=True)
    return [(each.result, each.refused, each.machine_version) async for each in entries]


def counted(last, first=1):
    return [each for number in range(first, last + 1) for each in ((b"%d" % number, False, 2), (None, True, 2))]


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_entries_and_results_outlast_a_new_disk_at_every_site(autojump_clock, protocol):
    async with open_test_cluster(Counter, protocol=protocol, limits=LIMITS | {"log_bytes": 400 * KIB}) as cluster:
        await count(cluster.replicas["CA"], 20)
        for done, site in enumerate(("CA", "VA", "IR")):
            await cluster.replace_disk(site)
            await count(cluster.replicas[site], 5)
            assert await outcomes(cluster.replicas[site], b"k") == counted(25 + 5 * done)
        assert await outcomes(cluster.replicas["CA"]) == counted(35)


async def test_a_voter_that_fetches_gets_the_last_log_bytes(autojump_clock):
    async with open_test_cluster(Counter, limits=LIMITS | {"log_bytes": 100 * KIB}) as cluster:
        await cluster.stop("IR")
        await count(cluster.replicas["CA"], 60)
        await trio.sleep(5)
        await cluster.start()
        ir = cluster.replicas["IR"]
        await until(lambda: ir.incarnation > 2)
        with pytest.raises(epaxos.LogTruncated) as raised:
            await outcomes(ir, b"k")
        found = await outcomes(ir, b"k", raised.value.first)
        assert len(found) >= 2 * 12 and found == counted(60)[-len(found) :]


async def test_refused_commands_come_only_on_request_and_reads_log_no_result(autojump_clock):
    async with open_test_cluster(Counter) as cluster:
        ca = cluster.replicas["CA"]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(count, ca, 2)
            for _ in range(3):
                nursery.start_soon(ca.read, b"?")
        for replica in cluster.replicas.values():
            for key in (None, b"k"):
                assert [each.result async for each in replica.log(key=key, follow=False)] == [b"1", b"2"]
                assert await outcomes(replica, key) == counted(2)


@pytest.mark.parametrize(
    ("machine", "log_bytes", "retained"),
    [(PlainLog, None, 1 << 46), (Counter, None, 1 << 26), (Counter, "all", 1 << 46)],
)
async def test_unset_log_bytes_is_everything_only_for_a_plain_log(autojump_clock, machine, log_bytes, retained):
    async with open_test_cluster(machine, sites=["CA"], limits={"log_bytes": log_bytes}) as cluster:
        assert cluster.replicas["CA"].dispatcher.driver.engine.limits.log_bytes == retained


async def test_log_bytes_takes_the_word_all_and_no_other(cluster_text):
    assert Config.parse(cluster_text(1) + '[limits]\nlog_bytes = "all"\n').limits.log_bytes == "all"
    with pytest.raises(epaxos.ConfigError, match='or "all"'):
        Config.parse(cluster_text(1) + '[limits]\nlog_bytes = "everything"\n')


async def test_a_full_disk_refuses_appends_and_names_the_way_out(autojump_clock, cluster_text):
    async with running(Config.parse(cluster_text(1)), PlainLog) as cluster:
        cluster.disks["CA"].free_bytes = 50_000_000
        await trio.sleep(5)
        with pytest.raises(epaxos.Rejected, match=r"no_room.*limits\.log_bytes"):
            await cluster.replicas["CA"].append(b"x")


async def test_a_learner_that_lacks_retained_entries_is_not_promoted(autojump_clock, cluster_text, monkeypatch):
    async with running(small(cluster_text(3), log_bytes=1 << 20), PlainLog) as cluster:
        await append(cluster.replicas["CA"], range(200))
        await cluster.stop("IR")
        cluster.disks["IR"] = VirtualDisk()
        monkeypatch.setattr("epaxos.engine.space.Space.spare_bytes", 300 * KIB)
        cluster.launch("IR", join=True)
        with pytest.raises(epaxos.Rejected, match="IR lacks entries"):
            await cluster.replicas["CA"].replace_member("IR")


@pytest.mark.parametrize("log_bytes", [None, "all"])
async def test_a_repair_deletes_no_entry_of_a_machine_that_retains_all(autojump_clock, log_bytes):
    async with open_test_cluster(Counter, limits=LIMITS | {"log_bytes": log_bytes}) as cluster:
        await count(cluster.replicas["CA"], 20)
        driver = cluster.replicas["CA"].dispatcher.driver
        driver.post(Damaged(applied_log.scc_key(applied_log.APPLIED, 5)))
        await trio.sleep(30)
        assert driver.engine.repair.is_damaged == (log_bytes == "all")
        assert bool(driver.engine.applied.history.first_checkpoint) == (log_bytes != "all")


async def test_a_repair_drops_a_damaged_part_of_a_fetched_history(autojump_clock):
    async with open_test_cluster(Counter, limits=LIMITS | {"log_bytes": 200 * KIB}) as cluster:
        await count(cluster.replicas["CA"], 60)
        await trio.sleep(5)
        await cluster.replace_disk("IR")
        driver = cluster.replicas["IR"].dispatcher.driver
        history = driver.engine.applied.history
        first = history.first_checkpoint
        number, parts = parts_of(driver.engine.checkpoints.snapshots.oldest.marks)
        driver.post(Damaged(part_key(number, parts[0])))
        await until(lambda: driver.engine.repair.repaired)
        assert first < history.first_checkpoint < number


async def diverge_and_reset(cluster, name):
    """Let a replica log a wrong result for the second of three commands. Return as soon as it serves again."""
    writer = next(replica for each, replica in cluster.replicas.items() if each != name)
    await count(writer, 1)
    await cluster.replicas[name].barrier()
    cluster.machines[name].count += 100
    await count(writer, 1)
    await writer.snapshot(fresh=True)
    await count(writer, 1)
    await cluster.ended(name)
    disk = cluster.disks[name]
    with disk.open(disk._owner, map_bytes=1 << 30) as mounted:
        mounted.store.write(reset_records(mounted.store))
    cluster.launch(name)
    await trio.testing.wait_all_tasks_blocked()
    await cluster.ended(name)  # the fetch ends that start
    await cluster.start(name)


@pytest.mark.parametrize("key", [None, b"k"])
async def test_the_results_of_a_diverged_state_reach_no_consumer(autojump_clock, cluster_text, key):
    async with running(small(cluster_text(3), log_bytes="all"), Counter) as cluster:
        await diverge_and_reset(cluster, "VA")
        va = cluster.replicas["VA"]
        with pytest.raises(epaxos.LogTruncated, match="diverged") as raised:
            await outcomes(va, key)
        now = await va.position(key=key)
        await count(va, 1)
        assert await outcomes(va, key, raised.value.first) == await outcomes(va, key, now) == counted(4, 4)


async def test_the_results_of_a_diverged_state_reach_no_new_disk(autojump_clock, cluster_text):
    async with running(small(cluster_text(3), log_bytes="all"), Counter) as cluster:
        await diverge_and_reset(cluster, "VA")
        await trio.sleep(5)
        assert "VA" in Health.of([each.status() for each in cluster.replicas.values()]).faults
        cluster._machine_for = lambda name: Counter
        for name in ("CA", "IR", "VA"):
            await replace_disk(cluster, name)
            assert await outcomes(cluster.replicas[name]) == counted(3)


async def test_a_reset_deletes_no_entry_since_it_may_be_the_last_copy(autojump_clock, cluster_text):
    async with running(small(cluster_text(3), log_bytes="all"), Counter) as cluster:
        await diverge_and_reset(cluster, "VA")
        for _ in range(2):
            await cluster.replicas["VA"].snapshot(fresh=True)
            await trio.sleep(5)
        assert cluster.replicas["VA"].dispatcher.driver.engine.applied.history.first_checkpoint == 0


async def test_a_later_fetch_ends_the_doubt_about_the_results_of_a_reset_replica(autojump_clock, cluster_text):
    async with running(small(cluster_text(3), log_bytes=64 * KIB), Counter) as cluster:
        await diverge_and_reset(cluster, "VA")
        await cluster.stop("VA")
        await trio.sleep(PIN_US / 1e6)  # the peers stop retaining their logs for its fetch
        await count(cluster.replicas["CA"], 30)
        await trio.sleep(5)
        await cluster.start("VA")
        with trio.fail_after(20):
            await cluster.ended("VA")
        await cluster.start("VA")
        assert not cluster.replicas["VA"].dispatcher.driver.engine.applied.history.doubted_before


async def test_a_replica_that_catches_up_writes_applied_records_of_about_a_page(autojump_clock):
    class Wordy(epaxos.VersionedMachine):
        machine_version = 2

        def apply(self, command):
            return command * 50_000

    async with open_test_cluster(Wordy) as cluster:
        commands = [bytes([number]) for number in range(40)]
        for command in commands:
            await cluster.replicas["CA"].propose(command, writes=[b"k"])
        await cluster.replace_disk("IR")
        await cluster.stop("IR")
        await cluster.start("IR")
        ir = cluster.replicas["IR"]
        assert await outcomes(ir) == [(command * 50_000, False, 2) for command in commands]
        records = ir.dispatcher.driver.store.scan(applied_log.APPLIED, applied_log.APPLIED_END)
        assert max(len(value) for _, value in records) < 400_000


async def alone(config, data, work):
    async with epaxos.open_replica(config, "CA", Counter, data=data) as replica:
        with trio.fail_after(120):
            return await work(replica)


@pytest.mark.parametrize("way", ["backup", "recover"])
async def test_a_restored_machine_has_the_entries_before_its_snapshot(make_config, tmp_path, way):
    config = make_config(1)
    file = tmp_path / "backup"

    async def before(replica):
        for _ in range(2):
            await count(replica, 3)
            await replica.snapshot(fresh=True)
        await count(replica, 1)
        if way == "backup":
            await replica.backup(file)

    async def after(replica):
        await count(replica, 1)
        await replica.snapshot(fresh=True)
        await replica.backup(tmp_path / "second")
        return await outcomes(replica), await outcomes(replica, b"k")

    await alone(config, tmp_path / "old", before)
    if way == "recover":
        epaxos.recover(tmp_path / "old", file)
    assert verify(file)["retained_from"] == 0
    for last, (backup, data) in enumerate([(file, "new"), (tmp_path / "second", "newer")], 8):
        restored = epaxos.restore(backup, config, "CA", data=tmp_path / data)
        found = await alone(replace(config, cluster_id=restored["cluster_id"]), tmp_path / data, after)
        assert found == (counted(last), counted(last))


async def test_recover_takes_doubted_entries_if_no_survivor_has_others_and_says_so(make_config, tmp_path):
    async def work(replica):
        await count(replica, 1)
        await replica.snapshot(fresh=True)

    await alone(make_config(1), tmp_path / "data", work)
    assert epaxos.recover(tmp_path / "data", tmp_path / "first")["doubted_results"] == []
    with mock.patch("epaxos.engine.snapshot.retention.doubted_before", return_value=1):
        assert epaxos.recover(tmp_path / "data", tmp_path / "second")["doubted_results"] == ["CA"]
    assert verify(tmp_path / "second")["retained_from"] == 0


async def test_without_retention_a_backup_has_no_entry_before_its_snapshot(autojump_clock, cluster_text, tmp_path):
    async with running(small(cluster_text(1), log_bytes=0), Counter) as cluster:
        ca = cluster.replicas["CA"]
        await ca.propose(b"private", writes=[b"k"])
        await ca.snapshot(fresh=True)
        autojump_clock.autojump_threshold = 1  # a thread writes the file
        autojump_clock.rate = 1
        await ca.backup(tmp_path / "backup")
    assert b"private" not in (tmp_path / "backup").read_bytes()
    with open_backup(tmp_path / "backup") as backup:
        assert backup.manifest.retained_from is None


def retaining(config, log_bytes):
    return replace(config, limits=replace(config.limits, log_bytes=log_bytes))


async def reset_by_force(cluster, name):
    """Reset a replica that has not been found to diverge, and start it until it serves."""
    await cluster.stop(name)
    reset(cluster, name)
    await cluster.start(name)
    await cluster.ended(name)  # the fetch ends that start
    del cluster.failures[name]
    await cluster.start(name)


@pytest.mark.usefixtures("unsaved_stops")
async def test_a_forced_reset_corrects_the_results_after_the_snapshot(autojump_clock, cluster_text):
    async with running(small(cluster_text(3), log_bytes="all"), Counter) as cluster:
        await count(cluster.replicas["CA"], 1)
        await cluster.replicas["CA"].snapshot(fresh=True)
        await trio.sleep(1)
        cluster.machines["VA"].apply = lambda command: b"wrong"
        await count(cluster.replicas["CA"], 1)
        assert (b"wrong", False, 2) in await outcomes(cluster.replicas["VA"])
        await reset_by_force(cluster, "VA")
        assert await outcomes(cluster.replicas["VA"]) == counted(2)


async def test_a_forced_reset_doubts_the_results_before_a_snapshot_that_it_lacks(autojump_clock, cluster_text):
    async with running(small(cluster_text(3), log_bytes="all"), Counter) as cluster:
        await cluster.replicas["CA"].snapshot(fresh=True)
        await trio.sleep(1)
        cluster.machines["VA"].count += 100
        cluster.machines["VA"].save = lambda: 1 / 0
        await count(cluster.replicas["CA"], 1)
        await cluster.replicas["CA"].snapshot(fresh=True)
        await trio.sleep(1)
        await reset_by_force(cluster, "VA")
        with pytest.raises(epaxos.LogTruncated, match="reset-state"):
            await outcomes(cluster.replicas["VA"])


async def test_a_damaged_record_of_the_doubt_hides_the_results_too(autojump_clock, cluster_text):
    async with running(small(cluster_text(3), log_bytes="all"), Counter) as cluster:
        await diverge_and_reset(cluster, "VA")
        await cluster.stop("VA")
        cluster.disks["VA"]._disk.damage(DOUBTED)
        await cluster.start("VA")
        with pytest.raises(epaxos.LogTruncated, match="reset-state") as raised:
            await outcomes(cluster.replicas["VA"])
        await cluster.replicas["VA"].position()
        await count(cluster.replicas["CA"], 1)
        assert await outcomes(cluster.replicas["VA"], after=raised.value.first) == counted(4, 4)
        assert cluster.disks["VA"]._disk.get(DOUBTED), "the record is written anew"


async def test_a_backup_of_everything_omits_no_entry_silently(autojump_clock, cluster_text, tmp_path):
    async with running(small(cluster_text(3), log_bytes="all"), Counter) as cluster:
        await diverge_and_reset(cluster, "VA")
        await trio.sleep(5)
        autojump_clock.autojump_threshold = 1  # a thread writes the file
        autojump_clock.rate = 1
        with pytest.raises(epaxos.Refused, match="another replica"):
            await cluster.replicas["VA"].backup(tmp_path / "backup")
        assert (await cluster.replicas["CA"].backup(tmp_path / "backup"))["retained_from"] == 0


@pytest.mark.parametrize("log_bytes", [None, "all"])
async def test_recover_fails_if_damage_cuts_a_history_that_is_to_be_whole(make_config, tmp_path, capsys, log_bytes):
    async def work(replica):
        await replica.propose(b"<the first entry>", writes=[b"k"])
        for _ in range(3):
            await replica.snapshot(fresh=True)

    await alone(retaining(make_config(1), log_bytes), tmp_path / "data", work)
    file = tmp_path / "data" / "records" / "data.mdb"
    file.write_bytes(file.read_bytes().replace(b"<the first entry>", b"<the wrong entry>"))
    line = ["recover", str(tmp_path / "data"), "--yes", "--out", str(tmp_path / "backup")]
    assert cli.run(line) == (1 if log_bytes else 0)
    assert "has no intact copy" in capsys.readouterr().out
    assert verify(tmp_path / "backup")["complete"] == (not log_bytes)
