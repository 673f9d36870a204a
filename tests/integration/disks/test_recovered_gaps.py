"""A backup or a recovery of a directory whose log has a gap has every entry once, or says that it lacks some."""

from contextlib import AsyncExitStack, closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import epaxos
from epaxos import cli
from epaxos.engine.log.gaps import stored_gaps
from epaxos.engine.snapshot.snapshots import Snapshots, part_key
from epaxos.machines.interface import PlainLog
from epaxos.storage.directory import RECORDS
from epaxos.storage.wal_store import StoredRecords
from tests.support.backups import back_up_the_log, configure as configure, opened
from tests.support.fetches import Echo, numbers_of, read, refusing_pulls, write

pytestmark = pytest.mark.trio

ARCHIVE = 'log_bytes = "all"\naway_bytes = 0\n'
COUNT = 40


async def leave_gap(config, machine):
    """Leave the directories `old/…` and IR's `backup`. Return IR's entries: its own, those of a gap, and its own."""
    async with AsyncExitStack() as stack:
        stack.enter_context(refusing_pulls())
        peers = {name: await stack.enter_async_context(opened(config, name, "old", machine)) for name in ("CA", "VA")}
        async with opened(config, "IR", "old", machine) as ir:
            for first in 0, 10:
                await ir.snapshot(fresh=True)
                await write(SimpleNamespace(replicas=peers | {"IR": ir}), range(first, first + 10))
        for first in 20, 25:
            await write(SimpleNamespace(replicas=peers), range(first, first + 5))
            await peers["CA"].snapshot(fresh=True)
        await peers["CA"].switch_protocol("raft")
        await peers["CA"].snapshot(fresh=True)
        async with opened(config, "IR", "old", machine) as ir:
            await write(SimpleNamespace(replicas={"IR": ir}), range(30, COUNT))
            back_up_the_log(ir)
            assert (await ir.backup("backup"))["complete"]
            entries = await read(ir)
    assert numbers_of(entries) == [*range(COUNT)]
    return entries


def records_of_ir():
    return closing(StoredRecords(Path("old/IR", RECORDS)))


def spoil(key):
    """Damage the value of a record of IR."""
    with records_of_ir() as records:
        ((_, framed),) = records.framed(key, key + b"\0")
    file = Path("old/IR", RECORDS, "data.mdb")
    assert framed in file.read_bytes()
    file.write_bytes(file.read_bytes().replace(framed, framed[:-1] + bytes([framed[-1] ^ 1])))


async def restored(config, machine, backup):
    """Return the entries of a replica that is restored from a backup."""
    cluster_id = epaxos.restore(backup, config, "CA", data=f"from {backup}/CA")["cluster_id"]
    async with opened(replace(config, cluster_id=cluster_id), "CA", f"from {backup}", machine) as ca:
        return await read(ca)


def by_key(entries):
    """Return what all replicas agree on: the entries of each key in their order, with their results."""
    return [(each.id, each.payload, each.result, each.refused) for each in sorted(entries, key=lambda each: each.keys)]


@pytest.mark.parametrize("machine", [Echo, PlainLog])
async def test_restore_has_the_entries_before_in_and_after_a_gap(configure, machine):
    entries = await leave_gap(config := configure(3, ARCHIVE), machine)
    with records_of_ir() as records:
        (gap,) = stored_gaps(records)
    assert cli.run(["inspect", "old/IR", "--verify"]) == 0
    epaxos.recover(["old/IR"], "alone")
    assert epaxos.recover(["old/CA", "old/IR"], "pair")["complete"]

    spoil(gap.key)
    report = epaxos.recover(["old/IR"], "cut")
    assert report["damaged_history"] and not report["complete"]
    assert epaxos.recover(["old/CA", "old/IR"], "pieced")["complete"]
    async with opened(config, "CA", "old", machine), opened(config, "IR", "old", machine) as ir:
        assert await read(ir, entries[30].position) == entries[31:]

    for backup in "backup", "alone", "pair", "pieced":
        assert by_key(await restored(configure(1, ARCHIVE), machine, backup)) == by_key(entries), backup
    with pytest.raises(epaxos.LogTruncated):
        await restored(configure(1, ARCHIVE), machine, "cut")


async def test_log_with_a_gap_is_no_substitute_for_a_damaged_snapshot(configure):
    entries = await leave_gap(configure(3, ARCHIVE), Echo)
    with records_of_ir() as records:
        manifests = Snapshots(records, 1).manifests
    for manifest in manifests:
        spoil(part_key(manifest.number, 0))
    with pytest.raises(epaxos.StorageError, match="no sound snapshot reaches the log of IR"):
        epaxos.recover(["old/IR"], "alone")
    assert epaxos.recover(["old/CA", "old/IR"], "pair")["complete"]
    assert by_key(await restored(configure(1, ARCHIVE), Echo, "pair")) == by_key(entries)
