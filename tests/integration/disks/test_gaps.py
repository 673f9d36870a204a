"""A fetch leaves a replica's records where they are, and fills the gap after them with a peer's pages."""

import pytest
import trio

import epaxos
from epaxos.engine.apply.applied_log import APPLIED, APPLIED_END, CUT, scc_key
from epaxos.engine.log.gaps import stored_gaps
from epaxos.engine.log.log_history import DAMAGED
from epaxos.engine.submission import Damaged
from epaxos.protocols.leader.entries import Entry
from epaxos.testing.virtual.disk import VirtualStore
from tests.support.cases import slow_except
from tests.support.cluster import KIB, until
from tests.support.fetches import (
    LIMITS,
    about_to_fetch,
    check_appended,
    driver_at,
    fetches,
    fields,
    leave_behind,
    numbers_of,
    other_release,
    page_keys,
    read,
    returned,
    with_entries,
    write,
)
from tests.support.internal_limits import internal_limits

pytestmark = pytest.mark.trio


def gaps_of(cluster):
    return driver_at(cluster).engine.checkpoints.snapshots.gaps


def watch_writes(monkeypatch, cluster):
    """Return a list that gets each write batch of IR."""
    batches = []
    real = VirtualStore.write

    def write(store, batch):
        if store._volume is cluster._sites.disks["IR"]:
            batches.append(batch)
        real(store, batch)

    monkeypatch.setattr(VirtualStore, "write", write)
    return batches


async def read_past_losses(replica, key=None):
    """Return all entries that a replica gives, and the causes of the errors between them."""
    entries, causes, after = [], [], ""
    while True:
        try:
            async for entry in replica.log(after, key=key, follow=False, refused=True):
                entries.append(entry)  # noqa: PERF401  # the entries before an error count
        except epaxos.LogTruncated as error:
            assert error.first != after and not error.only_repeats
            causes.append(error.cause)
            after = error.first
        else:
            return entries, causes


async def fetch_within_the_epoch(cluster, had, count):
    await leave_behind(cluster, range(len(had), count))
    with other_release(cluster):
        return await check_appended(cluster, had, count)


@pytest.mark.parametrize("own", [60, 240])
async def test_fetch_writes_and_needs_only_its_gap(autojump_clock, monkeypatch, own):
    async with about_to_fetch(own=own) as (cluster, had):
        cluster._sites.disks["IR"].free_bytes = 400 * KIB
        batches = watch_writes(monkeypatch, cluster)
        await check_appended(cluster, had, own + 20)
        assert sum(len(value) for batch in batches for _, value in batch.puts) < 250 * KIB


@pytest.mark.parametrize("protocol", slow_except(["epaxos", "raft", "paxos", "vr", "zab"], "epaxos", "raft"))
async def test_retention_deletes_the_records_around_a_gap_and_the_gap_only_in_their_turn(autojump_clock, protocol):
    async with with_entries(protocol=protocol, own=60, log_bytes=600 * KIB) as (cluster, had):
        had = await fetch_within_the_epoch(cluster, had, 130)
        for count in range(140, 310, 10):
            await write(cluster, range(count - 10, count))
            await trio.sleep(2)
            had += await read(cluster.replicas["IR"], had[-1].position)
            if count % 30 == 0:
                await cluster.stop("IR")
            entries, _ = await read_past_losses(await returned(cluster))
            assert fields(entries) == fields(had[-len(entries) :]) and numbers_of(had) == [*range(count)]
            without_gap, _ = await read_past_losses(cluster.replicas["CA"])
            assert abs(len(entries) - len(without_gap)) * 4 * KIB <= LIMITS["checkpoint_bytes"]
        await trio.sleep(5)
        store = driver_at(cluster).store
        assert not page_keys(store) and not stored_gaps(store)
        assert store.used_bytes < 1.1 * driver_at(cluster, "CA").store.used_bytes + 100 * KIB


async def test_write_that_deletes_a_gap_has_the_point_of_compaction(autojump_clock, monkeypatch):
    async with about_to_fetch(own=30, missed=90, log_bytes=600 * KIB) as (cluster, had):
        await check_appended(cluster, had, 120)
        (gap,) = gaps_of(cluster)
        batches = watch_writes(monkeypatch, cluster)
        await write(cluster, range(120, 300))
        (batch,) = (each for each in batches if gap.key in each.drops)
        assert CUT in dict(batch.puts)


async def test_consumer_passes_the_deleted_start_of_a_gap_that_has_only_reads(autojump_clock):
    async with with_entries(own=30, log_bytes=300 * KIB) as (cluster, had):
        ca = cluster.replicas["CA"]
        await cluster.stop("IR")
        for _ in range(40):
            await ca.read(b"0" + bytes(4 * KIB), reads=[b"0", b"1"])
        await write(cluster, range(30, 40))
        await ca.snapshot(fresh=True)
        with other_release(cluster):
            ir = await returned(cluster)
        (gap,) = gaps_of(cluster)
        while driver_at(cluster).engine.applied.history.first_checkpoint <= gap.joint:
            await ca.read(b"0" + bytes(4 * KIB), reads=[b"0", b"1"])
        assert numbers_of(await read(ir, had[-1].position)) == [*range(30, 40)]


async def test_batch_that_a_leader_has_logged_twice_stays_void_before_a_gap(autojump_clock, monkeypatch):
    async with with_entries(protocol="raft", own=10) as (cluster, _):
        protocols = [driver_at(cluster, name).engine.protocol for name in cluster.replicas]
        (leader,) = (each for each in protocols if each.state.is_leader)
        log = leader.state.log
        copy = max((log.entry(index) for index in range(1, log.last + 1)), key=lambda each: each.size)
        real = leader.state.put

        def put(index, entry):
            monkeypatch.setattr(leader.state, "put", real)
            real(index, Entry(entry.term, copy.payload))
            real(index + 1, entry)

        monkeypatch.setattr(leader.state, "put", put)
        await write(cluster, range(10, 30))
        assert driver_at(cluster).engine.protocol.state.dedup.refused
        await leave_behind(cluster, range(30, 50))
        for name in "CA", "VA":  # as if they had compacted the copy
            driver_at(cluster, name).engine.protocol.state.dedup.refused.clear()
        with other_release(cluster):
            ir = await returned(cluster)
        assert gaps_of(cluster) and numbers_of(await read(ir)) == [*range(50)]


async def test_new_disk_gets_the_whole_log_from_a_replica_with_a_gap(autojump_clock, monkeypatch):
    with internal_limits(kept_checkpoints=2):
        async with about_to_fetch(missed=100) as (cluster, had):
            entries = await check_appended(cluster, had, 160)
            assert len(gaps_of(cluster)[0].marks) <= 4
            monkeypatch.setattr(driver_at(cluster, "CA").engine.snapshot_transfer._sender, "answer", lambda *_: None)
            await cluster.replace_disk("VA")
            found = await read(cluster.replicas["VA"])
            assert [(each.id, each.result) for each in found] == [(each.id, each.result) for each in entries]


async def test_snapshot_after_a_gap_cannot_be_ignored(autojump_clock):
    async with about_to_fetch() as (cluster, had):
        await check_appended(cluster, had, 80)
        with pytest.raises(epaxos.StorageError, match="cannot be ignored"):
            driver_at(cluster).engine.checkpoints.ignore_snapshots()


RECORDS = {
    "gap": lambda gap, store: gap.key,
    "first page": lambda gap, store: page_keys(store)[1],
    "later page": lambda gap, store: page_keys(store)[-3],
    "empty SCCs": lambda gap, store: scc_key(APPLIED, gap.scc),
    "own": lambda gap, store: [key for key, _ in store.scan(APPLIED, APPLIED_END)][8],
}


async def damage(cluster, had, record, *, is_running):
    """Damage a record of IR after its fetch, and let a scrub find it. Return its key, and all entries."""
    entries = await check_appended(cluster, had, 120)
    key = RECORDS[record](gaps_of(cluster)[0], driver_at(cluster).store)
    if not is_running:
        await cluster.stop("IR")
    cluster._sites.disks["IR"]._disk.damage(key)
    await returned(cluster)
    driver_at(cluster).put(Damaged(key, False))
    return key, entries


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("record", RECORDS)
async def test_damaged_record_of_a_gap_is_repaired_by_compaction(autojump_clock, record, is_running):
    async with about_to_fetch(missed=60, log_bytes=10_000 * KIB) as (cluster, had):
        key, entries = await damage(cluster, had, record, is_running=is_running)
        await until(lambda: cluster._sites.events("IR", "data_repaired"))
        await write(cluster, range(120, 130))
        await trio.sleep(5)
        assert driver_at(cluster).store.get(key) is None
        await cluster.stop("IR")
        found, causes = await read_past_losses(await returned(cluster))
        assert ["a repair" in each for each in causes] == [True]
        assert fields(found[:-10]) == fields(entries[len(entries) - len(found[:-10]) :])
        assert numbers_of(found[-10:]) == [*range(120, 130)]
        assert len(found) > 10 or record not in ("own", "first page"), "the repair has dropped too much"


@pytest.mark.parametrize("record", RECORDS)
async def test_archive_starts_with_a_damaged_record_of_a_gap_and_loses_only_its_entries(autojump_clock, record):
    async with about_to_fetch(missed=60) as (cluster, had):
        _, entries = await damage(cluster, had, record, is_running=False)
        pages = page_keys(driver_at(cluster).store)
        for _ in range(2):
            ir = await returned(cluster)
            found, causes = await read_past_losses(ir)
            lost = [each for each in fields(entries) if each not in fields(found)]
            assert causes == [DAMAGED] * (record != "empty SCCs")
            assert fields(found) == [each for each in fields(entries) if each not in lost]
            assert lost == fields(entries[60:]) if record == "gap" else len(lost) <= 3 * len(causes)
            _, causes = await read_past_losses(ir, b"3")
            assert {*causes} <= {DAMAGED} and (causes or record != "gap")
            assert driver_at(cluster).engine.repair.is_damaged
            await trio.sleep(5)
            assert page_keys(driver_at(cluster).store) == pages and len(pages) > 20
            await cluster.stop("IR")


async def test_fetch_replaces_an_archive_whose_gap_is_known_to_be_damaged(autojump_clock):
    async with about_to_fetch(missed=60) as (cluster, had):
        await damage(cluster, had, "gap", is_running=False)
        await until(lambda: driver_at(cluster).engine.applied.history.damaged)
        await leave_behind(cluster, range(120, 130), "raft")
        assert numbers_of(await read(await returned(cluster))) == [*range(130)]
        await write(cluster, range(130, 135))
        await until(lambda: cluster._sites.events("IR", "data_repaired"))
        assert fetches(cluster) == 2 and not stored_gaps(driver_at(cluster).store)
