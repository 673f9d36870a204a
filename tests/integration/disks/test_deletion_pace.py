"""The disk stays within its limits while the size of the commands changes, and while writes are refused."""

import random

import pytest
import trio

from epaxos.engine.batching.memory.pressure import Pressure
from epaxos.machines.interface import PlainLog
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.cases import slow_except
from tests.support.cluster import KIB, running, small, until

INTERVAL_BYTES = 256 * KIB


def draw_phases(draw):
    """Return the payloads of each phase of a load: many tiny ones, a few of any size, and then large ones."""
    return [
        [bytes(draw.randrange(1, 20))] * 1000,
        [bytes(draw.randrange(2 * KIB, 128 * KIB))] * 5,
        [bytes(draw.randrange(96 * KIB, 128 * KIB))] * 36,
    ]


@pytest.mark.trio
@pytest.mark.parametrize("protocol", slow_except(["epaxos", "raft"], "epaxos"))
async def test_small_old_entries_do_not_hold_up_the_deletion_of_large_ones(
    autojump_clock, cluster_text, chance, protocol
):
    draw = random.Random(f"{protocol} {chance}")
    text = cluster_text(2) + "read_replica = true\n"
    config = small(text, protocol, checkpoint_bytes=INTERVAL_BYTES, log_bytes=INTERVAL_BYTES)
    voter, follower = config.names
    async with open_cluster(config, PlainLog, seed=chance) as cluster:
        await cluster.start(voter)
        cluster.launch(follower)
        await until(lambda: follower in cluster.replicas)
        for phase in draw_phases(draw):
            if draw.random() < 0.3:
                await cluster.stop(voter)
                await cluster.start(voter)
            for payload in phase:
                await cluster.replicas[voter].append(payload, key=b"k", retry_s=30)
                if len(payload) > KIB:
                    await cluster.replicas[follower].position()  # a follower that lags would fetch a snapshot
            await cluster.replicas[follower].position()
        for replica in cluster.replicas.values():
            assert replica.status()["disk"]["used_bytes"] < 7 * INTERVAL_BYTES, replica.name


@pytest.mark.trio
@pytest.mark.parametrize("event", ["none", "restart", "new epoch"])
@pytest.mark.parametrize("protocol", slow_except(["epaxos", "raft"], "epaxos"))
async def test_full_disks_delete_their_compacted_records_without_any_write(
    autojump_clock, cluster_text, chance, protocol, event
):
    """The disks fill with the log that is retained for a site that is away, and no client can write."""
    config = small(cluster_text(3), protocol, checkpoint_bytes=INTERVAL_BYTES, away_bytes=1 << 30)
    async with running(config, PlainLog, seed=chance) as cluster:
        await cluster.stop("IR")
        for count in range(40):
            if (event, count) == ("new epoch", 35):
                await cluster.replicas["CA"].switch_protocol("paxos")
            await cluster.replicas["CA"].append(bytes(100 * KIB), key=b"k", retry_s=30)
        for disk in cluster.disks.values():
            disk.free_bytes = 10**8
        await trio.sleep(1.5)
        if event == "restart":  # between the compaction and its deletions
            await cluster.stop("CA")
            await cluster.start("CA")
        await trio.sleep(30)
        for name in ("CA", "VA"):
            disk = cluster.replicas[name].status()["disk"]
            assert disk["shortage"] == Pressure.FULL
            assert disk["used_bytes"] < 3 * INTERVAL_BYTES, name
