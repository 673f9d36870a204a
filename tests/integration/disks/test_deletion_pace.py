"""The disk stays within its limits while the size of the commands changes."""

import random

import pytest

from epaxos.machines.interface import PlainLog
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.cluster import KIB, small, until

INTERVAL_BYTES = 256 * KIB


def draw_phases(draw):
    """Return the payloads of each phase of a load: many tiny ones, a few of any size, and then large ones."""
    return [
        [bytes(draw.randrange(1, 20))] * 1000,
        [bytes(draw.randrange(2 * KIB, 128 * KIB))] * 5,
        [bytes(draw.randrange(96 * KIB, 128 * KIB))] * 36,
    ]


@pytest.mark.trio
@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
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
