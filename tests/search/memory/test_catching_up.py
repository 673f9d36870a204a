"""The memory of a small voter that gets commands which no admission has paced for it."""

import pytest
import trio

from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from tests.search.memory.load import MIB, Case
from tests.search.memory.sites import VirtualSites
from tests.support.cluster import cut_off, until
from tests.support.fake_replica import request

pytestmark = [pytest.mark.trio, pytest.mark.slow]

CASE = Case("epaxos", (4, 4, 1), 0, "")
VALUE = bytes(MIB // 2)
KEYS = 36


async def overwrite(stream, mark):
    """The last key comes first, so that the writes do not follow behind a snapshot."""
    for key in reversed(range(KEYS)) if mark else range(KEYS):
        await stream.send_all(request(b"SET", b"%d" % key, b"%d" % mark + VALUE))
        assert await stream.receive_some() == b"+OK\r\n"


async def test_a_snapshot_gives_way_to_the_writes_that_a_voter_has_missed(autojump_clock):
    async with VirtualSites.open(CASE, 0) as sites:
        cluster = sites.cluster
        large, _, small = sites.names
        machine = cluster.machines[small]
        writer = await sites.connect(large)
        await overwrite(writer, 0)
        cut_off(cluster, small)
        await cluster.replicas[large].dispatcher.ask_packed(PACKED_CHECKPOINT)
        await overwrite(writer, 1)
        cluster.disks[small].sync_us = 200_000
        machine.allowed_bytes = 25 * MIB
        cluster.network.heal()
        await until(lambda: all(machine.get(b"%d" % key)[:1] == b"1" for key in range(KEYS)))
        assert not machine.excess_bytes
        machine.allowed_bytes = sites.UNIT_BYTES
        await until(lambda: cluster.replicas[small].dispatcher.driver.engine.checkpoints.snapshots.manifests)
        await trio.sleep(3)
        await writer.send_all(request(b"SET", b"probe", b"1"))
        assert await writer.receive_some() == b"+OK\r\n"


async def test_a_voter_whose_disk_lags_reads_no_more_than_its_memory_holds(autojump_clock):
    async with VirtualSites.open(CASE, 0) as sites:
        cluster = sites.cluster
        large, _, small = sites.names
        store = cluster.replicas[small].dispatcher.driver.store
        cut_off(cluster, small)
        await overwrite(await sites.connect(large), 1)
        cluster.disks[small].sync_us = 2_000_000
        cluster.network.heal()
        while len(cluster.machines[small]) < KEYS:
            assert store.backlog_bytes < sites.UNIT_BYTES // 4
            await trio.sleep(0.01)
