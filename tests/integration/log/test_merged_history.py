"""A fetch appends to a replica's own entries, which keep their positions."""

from contextlib import asynccontextmanager

import pytest
import trio

import epaxos
from epaxos.engine.apply.applied_log import APPLIED, APPLIED_END
from epaxos.engine.learner.serve import PullServer
from epaxos.engine.log.merge import Merge
from epaxos.engine.snapshot import merger, transfer
from epaxos.engine.snapshot.snapshots import is_history
from epaxos.machines.interface import PlainLog
from epaxos.node.backup.file import open_backup
from epaxos.testing import cluster as open_test_cluster
from tests.support.cases import slow_except
from tests.support.cluster import KIB, until
from tests.support.internal_limits import internal_limits

pytestmark = pytest.mark.trio

LIMITS = {"checkpoint_bytes": 64 * KIB, "away_bytes": 0, "log_bytes": "all"}


class Echo(epaxos.StateMachine):
    """Answers with the number of a command, and refuses every seventh."""

    def apply(self, command):
        if int(command.strip(b"\0")) % 7 == 6:
            raise epaxos.Refused("no")
        return command.strip(b"\0")

    def save(self):
        return []

    def load(self, chunks):
        pass


async def write(cluster, numbers):
    """Write 4 KiB for each number. The sites write at once, so each replica has an order of its own."""

    async def at(replica, own):
        for number in own:
            try:
                await replica.propose(b"%d" % number + bytes(4 * KIB), writes=[b"%d" % (number % 5)], retry_s=60)
            except epaxos.Refused:
                assert number % 7 == 6

    replicas = [*cluster.replicas.values()]
    async with trio.open_nursery() as nursery:
        for first, replica in enumerate(replicas):
            nursery.start_soon(at, replica, numbers[first :: len(replicas)])


async def read(replica, after="", key=None):
    return [each async for each in replica.log(after, key=key, follow=False, refused=True)]


def fields(entries):
    return [(each.id, each.payload, each.result, each.refused, each.checkpoint, each.position) for each in entries]


@pytest.fixture(autouse=True)
def no_pulls(monkeypatch):
    """A replica that has missed an epoch must fetch, as it must once its peers are on new disks."""
    monkeypatch.setattr(PullServer, "_answer", lambda server, peer, held: server._refuse(peer, held.pull))


@asynccontextmanager
async def about_to_fetch(machine=Echo, protocol="epaxos", own=60):
    """Yield a cluster in which the stopped IR lacks 20 entries, and the entries that it has."""
    with internal_limits(history_page_bytes=10 * KIB):
        async with open_test_cluster(machine, protocol=protocol, limits=LIMITS, round_trip_ms=20) as cluster:
            await write(cluster, range(own))
            had = await read(cluster.replicas["IR"])
            await leave_behind(cluster, range(own, own + 20), "paxos")
            yield cluster, had


async def leave_behind(cluster, numbers, protocol):
    await cluster.stop("IR")
    await write(cluster, numbers)
    await cluster.replicas["CA"].switch_protocol(protocol)
    await cluster.replicas["CA"].snapshot(fresh=True)


async def returned(cluster):
    """Return IR once it serves."""
    if "IR" not in cluster.replicas:
        await cluster.start("IR")
    await cluster.replicas["IR"].read(b"0", reads=[b"0"], retry_s=120)
    return cluster.replicas["IR"]


async def check_appended(cluster, had, count):
    ir = await returned(cluster)
    entries = await read(ir)
    assert fields(entries[: len(had)]) == fields(had)
    assert sorted(int(each.payload.strip(b"\0")) for each in entries) == [*range(count)]
    for at in (0, len(had) // 2, len(had) - 1, count - 10, count - 1):
        assert fields(await read(ir, entries[at].position)) == fields(entries[at + 1 :])
    assert fetches(cluster), "it has pulled the log"
    for key in (b"0", b"3"):
        assert fields(await read(ir, key=key)) == fields(await read(cluster.replicas["CA"], key=key))
    return entries


def fetches(cluster):
    return len(cluster._sites.events("IR", "state_fetched"))


@pytest.mark.parametrize("machine", [Echo, PlainLog])
@pytest.mark.parametrize("protocol", slow_except(["epaxos", "raft"], "epaxos"))
async def test_fetch_appends_and_every_position_holds_also_through_a_second_fetch(autojump_clock, machine, protocol):
    async with about_to_fetch(machine, protocol) as (cluster, had):
        await check_appended(cluster, had, 80)
        await write(cluster, range(80, 90))
        had = await read(cluster.replicas["IR"])
        await leave_behind(cluster, range(90, 110), protocol)
        had = await check_appended(cluster, had, 110)
        await cluster.stop("IR")
        await check_appended(cluster, had, 110)
        assert fetches(cluster) == 2


async def test_fetch_takes_from_its_peer_only_what_it_lacks(autojump_clock, monkeypatch):
    async with about_to_fetch(own=200) as (cluster, had):
        received = []
        real = transfer.SnapshotTransfer._store
        monkeypatch.setattr(
            transfer.SnapshotTransfer, "_store", lambda *args: received.append(len(args[-1].data)) or real(*args)
        )
        await check_appended(cluster, had, 220)
        assert 20 * 4 * KIB < sum(received) < 20 * 4 * KIB + 2 * LIMITS["checkpoint_bytes"]


def during_merge(monkeypatch, step, act):
    """Call `act` once, at this step of a merge."""
    real = Merge._steps
    acts = [act]

    def steps(merge):
        for at, parts in enumerate(real(merge)):
            if at == step and acts:
                acts.pop()()
            yield parts

    monkeypatch.setattr(Merge, "_steps", steps)
    return acts


@pytest.mark.parametrize("step", [0, 10, 25])
async def test_power_cut_during_a_merge_loses_no_entry_and_leaves_no_parts(autojump_clock, monkeypatch, step):
    monkeypatch.setattr(merger, "UNSYNCED_BYTES", 20 * KIB)
    async with about_to_fetch() as (cluster, had):
        disk = cluster._sites.disks["IR"]
        disk.sync_us = 1_000
        acts = during_merge(monkeypatch, step, disk.stick)
        await cluster.start("IR")
        await until(lambda: not acts)
        await cluster._sites.stop("IR", cancel=True)
        disk.release()
        assert not fetches(cluster)
        await check_appended(cluster, had, 80)
        await trio.sleep(5)
        driver = cluster.replicas["IR"].dispatcher.driver
        _, kept = driver.engine.checkpoints.snapshots.oldest.keys
        assert sum(is_history(key) for key, _ in driver.store.scan(b"s", b"t")) == len(kept) + 1


async def test_damage_in_the_own_log_lets_the_peers_entries_replace_it(autojump_clock):
    async with about_to_fetch() as (cluster, had):
        disk = cluster._sites.disks["IR"]._disk
        disk.damage([key for key, _ in disk.scan(APPLIED, APPLIED_END)][3])
        ir = await returned(cluster)
        assert {each.id for each in await read(ir)} == {each.id for each in await read(cluster.replicas["CA"])}
        with pytest.raises(epaxos.LogTruncated) as raised:
            await read(ir, had[-1].position)
        assert raised.value.only_repeats


async def test_replica_without_room_for_the_copy_keeps_its_entries_and_says_what_it_needs(autojump_clock):
    async with about_to_fetch(own=200) as (cluster, had):
        disk = cluster._sites.disks["IR"]
        disk.free_bytes = 600 * KIB
        await cluster.start("IR")
        await until(lambda: cluster._sites.events("IR", "fetch_failed"))
        assert "1 MB of free space, with a copy" in str(cluster._sites.events("IR", "fetch_failed"))
        await cluster.stop("IR")
        disk.free_bytes = None
        await check_appended(cluster, had, 220)


async def test_below_cluster_version_13_a_fetch_stores_nothing_that_the_last_release_cannot_read(
    autojump_clock, monkeypatch
):
    for module in ("log.log_history", "snapshot.merger", "snapshot.checkpoints"):
        monkeypatch.setattr(f"epaxos.engine.{module}.MERGED_SINCE", 1_000)
    async with about_to_fetch() as (cluster, _):
        ir = await returned(cluster)
        await write(cluster, range(80, 110))
        await ir.snapshot(fresh=True)
        snapshots = ir.dispatcher.driver.engine.checkpoints.snapshots
        assert snapshots.oldest.deleted is None and snapshots.oldest.marks[-1].commands < 1_000
        assert all(len(each.row) == 7 for each in snapshots.manifest.positions)
        assert len(await read(ir)) == 110


@pytest.mark.parametrize("machine", [Echo, PlainLog])
async def test_merged_history_is_handed_on_to_a_backup(autojump_clock, machine, tmp_path):
    async with about_to_fetch(machine) as (cluster, had):
        entries = await check_appended(cluster, had, 80)
        assert (await cluster.replicas["IR"].backup(tmp_path / "backup"))["complete"]
    with open_backup(tmp_path / "backup") as backup:
        batches = [*backup.retained(), *(each for _, each in backup.logged())]
    assert [each.id for logged in batches for each in logged.entries() if each.id] == [each.id for each in entries]
