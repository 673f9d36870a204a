"""A cursor that no entry has given skips no later entry after a crash, and repeats none without a crash."""

from contextlib import asynccontextmanager

import pytest
import trio

from epaxos.engine.apply.applied_log import SCC_BITS, end_of
from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.errors import LogTruncated
from epaxos.machines.interface import PlainLog
from tests.support.cluster import KIB, History, running, small

pytestmark = pytest.mark.trio


@asynccontextmanager
async def with_slow_records(text):
    """Three plain logs that record their order a second late."""
    async with running(small(text(3), log_bytes=1000 * KIB, lazy_us=1_000_000), PlainLog) as cluster:
        await cluster.replicas["CA"].append(b"first", key=b"k")
        await trio.sleep(3)
        yield cluster


async def payloads(replica, after):
    return [entry.payload async for entry in replica.log(after, follow=False)]


async def crash(cluster, name):
    await cluster.stop(name, cancel=True)
    cluster.disks[name].release()


async def end_of_a_reader(replica):
    entries = replica.log(replica.cursor)
    assert await entries.poll(0.01) is None
    return entries.position


@pytest.mark.parametrize("is_of_reader", [False, True])
async def test_a_saved_end_of_the_log_skips_no_later_entry_after_a_crash(autojump_clock, cluster_text, is_of_reader):
    async with with_slow_records(cluster_text) as cluster:
        ca, va, ir = cluster.replicas.values()
        cluster.disks["CA"].stick()
        idle = ca.cursor
        for number in range(3):
            await ir.append(b"old", key=b"old %d" % number)
        await trio.sleep(0.2)
        saved = await end_of_a_reader(ca) if is_of_reader else ca.cursor
        assert saved > idle
        await crash(cluster, "CA")
        later = [b"new %d" % number for number in range(5)]
        for payload in later:
            await va.append(payload, key=payload)
        cluster.network.delay("CA", "IR", us=300_000)
        await cluster.start("CA")
        await trio.sleep(5)
        whole = await payloads(cluster.replicas["CA"], 0)
        assert whole[1] in later, "no newer entry has taken the place of an older one"
        assert await payloads(cluster.replicas["CA"], saved) == whole[1:]


async def test_a_saved_end_of_the_log_repeats_nothing_after_a_clean_restart(autojump_clock, cluster_text):
    async with with_slow_records(cluster_text) as cluster:
        await cluster.replicas["CA"].append(b"handled", key=b"k")
        saved = cluster.replicas["CA"].cursor
        assert await payloads(cluster.replicas["CA"], saved) == []
        await cluster.stop("CA")
        await cluster.start("CA")
        await cluster.replicas["CA"].append(b"new", key=b"k")
        assert await payloads(cluster.replicas["CA"], saved) == [b"new"]


async def test_replica_cursor_stays_at_a_sync_and_is_reached_by_a_reader(autojump_clock, cluster_text):
    async with with_slow_records(cluster_text) as cluster:
        ca = cluster.replicas["CA"]
        await ca.append(b"second", key=b"k")
        cursor, entries = ca.cursor, ca.log(follow=False)
        *_, last = [entry async for entry in entries]
        assert last.cursor < cursor == ca.cursor == entries.position
        with pytest.raises(ValueError, match="no cursor"):
            ca.log(cursor, key=b"k")


async def test_a_reader_from_a_checkpoint_has_no_cursor_until_that_is_durable(autojump_clock, cluster_text):
    async with with_slow_records(cluster_text) as cluster:
        ca = cluster.replicas["CA"]
        cluster.disks["CA"].stick()
        await cluster.replicas["VA"].dispatcher.ask_packed(PACKED_CHECKPOINT)
        await trio.sleep(0.2)
        assert ca.status()["checkpoints"]["executed"] == 1
        entries = ca.log(checkpoint=1)
        assert (await entries.poll(0.1), entries.position) == (None, None)
        cluster.disks["CA"].release()
        assert await entries.poll(2) is None and entries.position


async def test_end_of_an_idle_log_can_be_read_from_after_compaction(autojump_clock, cluster_text):
    async with running(small(cluster_text(3), log_bytes=0, lazy_us=1_000_000), History) as cluster:
        ca = cluster.replicas["CA"]
        await ca.append(b"first", key=b"k")
        await trio.sleep(3)
        cluster.disks["CA"].stick()
        await cluster.replicas["VA"].dispatcher.ask_packed(PACKED_CHECKPOINT)
        await trio.sleep(0.2)
        early = ca.cursor
        cluster.disks["CA"].release()
        await trio.sleep(20)
        with pytest.raises(LogTruncated):
            await payloads(ca, early)
        entries = ca.log(end_of(early >> SCC_BITS))
        assert await entries.poll(1) is None
        assert await payloads(ca, entries.position) == []
        assert await payloads(ca, ca.cursor) == []
        assert entries.position == ca.cursor
