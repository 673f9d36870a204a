"""Steps that the tests of slow and narrow leaders share."""

from __future__ import annotations

import trio

from tests.support.bursts import MBIT


def detail(cluster, name):
    return cluster.replicas[name].status()["detail"]


def narrow(cluster, pairs, bytes_per_s=MBIT // 4):
    for pair in pairs:
        wire = cluster.network.wire(*pair)
        wire.bytes_per_s = bytes_per_s
        wire.window_bytes = 1 << 17


async def miss(cluster, name, leader):
    """Stop a replica, and let it miss 5 MB."""
    await cluster.stop(name)
    for _ in range(50):
        await cluster.replicas[leader].propose(b"missed".ljust(100_000), writes=[b"missed"])
    await trio.sleep(1)
