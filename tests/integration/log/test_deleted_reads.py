"""Reads use up retention, but a consumer gets LogTruncated only if an entry after its position is deleted."""

import pytest
import trio

import epaxos
from epaxos.testing import cluster as open_test_cluster
from tests.support.cases import slow_except
from tests.support.cluster import KIB, History

pytestmark = pytest.mark.trio

LIMITS = {"checkpoint_bytes": 64 * KIB, "away_bytes": 0, "log_bytes": 100 * KIB}
LONG_KEYS = [bytes([each]) * 400 for each in range(20)]


async def payloads(replica, after):
    return [each.payload async for each in replica.log(after, follow=False)]


async def only_read(replica):
    """Read through the log, until all before has left it."""
    first = replica.status()["checkpoints"]["executed"] + 1
    while replica.status()["history"]["first"] <= first:
        await replica.read(b"?", reads=LONG_KEYS, retry_s=60)
        await trio.sleep(0.05)


@pytest.mark.parametrize("protocol", slow_except(["epaxos", "raft"], "epaxos"))
@pytest.mark.parametrize("between", ["nothing", "restart", "new disk"])
async def test_position_after_the_last_deleted_entry_stays_valid(autojump_clock, monkeypatch, protocol, between):
    monkeypatch.setattr("epaxos.machines.opaque.OpaqueMachine.must_log", lambda *_: True)
    async with open_test_cluster(History, protocol=protocol, limits=LIMITS) as cluster:
        for command in (b"a", b"b"):
            await cluster.replicas["CA"].propose(command, writes=[b"k"], retry_s=60)
        if between == "new disk":
            await cluster.replicas["CA"].snapshot(fresh=True)
            await cluster.replace_disk("IR")
        a, b = [each.position async for each in cluster.replicas["IR"].log(follow=False)]
        for _ in range(2):
            await only_read(cluster.replicas["IR"])
            if between == "restart":
                await cluster.stop("IR")
                await cluster.start("IR")
        ir = cluster.replicas["IR"]
        await ir.propose(b"c", writes=[b"k"], retry_s=60)
        assert await payloads(ir, b) == [b"c"]
        for lost in ("", a):
            with pytest.raises(epaxos.LogTruncated):
                await payloads(ir, lost)
        await only_read(ir)
        with pytest.raises(epaxos.LogTruncated):
            await payloads(ir, b)


async def test_snapshot_position_stays_valid_for_all_keys_and_for_one(autojump_clock):
    async with open_test_cluster(History, limits=LIMITS) as cluster:
        ca = cluster.replicas["CA"]
        await ca.propose(b"a", writes=[b"k"], retry_s=60)
        position = (await ca.snapshot(fresh=True)).position
        await only_read(ca)
        await ca.propose(b"b", writes=[b"k"], retry_s=60)
        assert await payloads(ca, position) == [b"b"]
        assert [each.payload async for each in ca.log(position, key=b"k", follow=False)] == [b"b"]
