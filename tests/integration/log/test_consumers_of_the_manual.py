"""The consumers that the manual teaches, where reads use up the log, and at a new read replica."""

import importlib
import sqlite3
from contextlib import closing

import pytest
import trio

import epaxos
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.cluster import KIB, running, small

pytestmark = pytest.mark.trio


@pytest.fixture
def tail(repository, monkeypatch):
    monkeypatch.syspath_prepend(str(repository / "examples"))
    return importlib.import_module("tail")


@pytest.fixture
def db(tail):
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(tail.SCHEMA)
        yield db


async def test_tail_keeps_its_place_while_reads_use_up_the_log(autojump_clock, cluster_text, tail, db):
    async with running(small(cluster_text(1), log_bytes=64 * KIB), tail.Ledger) as cluster:
        ca = cluster.replicas["CA"]
        await ca.propose(b"alice 1", writes=[b"alice"])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tail.follow, ca, db)
            while (await ca.snapshot()).checkpoint < 4:
                await ca.read(lambda _: None, reads=[b"%d" % number * 500 for number in range(10)])
                await trio.sleep(1)
            await trio.sleep(11)
            nursery.cancel_scope.cancel()
        with pytest.raises(epaxos.LogTruncated):
            await anext(ca.log(after=""))
        [(saved,)] = db.execute("SELECT position FROM saved")
        assert [each async for each in ca.log(after=saved, follow=False)] == []


async def test_tail_starts_from_a_snapshot_at_a_new_read_replica(autojump_clock, cluster_text, tail, db, capsys):
    config = small(cluster_text(2) + "read_replica = true\n", log_bytes=0)
    async with open_cluster(config, lambda: tail.Ledger) as cluster:
        await cluster.start("CA")
        for _ in range(2):
            await cluster.replicas["CA"].propose(b"alice 1", writes=[b"alice"], retry_s=60)
            await cluster.replicas["CA"].snapshot(fresh=True)
        await trio.sleep(3)
        await cluster.start("VA")
        va = cluster.replicas["VA"]
        with pytest.raises(epaxos.LogTruncated) as raised:
            await tail.follow(va, db)
        position = await tail.position_after(va, raised.value)
        await cluster.replicas["CA"].propose(b"bob 5", writes=[b"bob"])
        assert (await anext(va.log(after=position))).payload == b"bob 5"
        assert "{'alice': 2}" in capsys.readouterr().out
