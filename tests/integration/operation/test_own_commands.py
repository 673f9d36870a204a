"""A replica is ready only while the commands of its own clients complete. Times are virtual."""

from contextlib import suppress
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from epaxos.errors import Rejected, Unknown
from epaxos.node.config import LeaderConfig
from epaxos.node.observe.health import Health
from epaxos.protocols.registry import PROTOCOLS
from tests.conftest import MakeConfig
from tests.support.cluster import SETTLE_S, Cluster, running, until
from tests.support.filler import filler
from tests.support.health import statuses, takes_writes

pytestmark = pytest.mark.trio


def limit_packets(cluster: Cluster, size_bytes: int) -> None:
    """Let a connection from CA carry nothing more after a larger packet, as TCP does if the path drops that."""
    for peer in "VA", "IR":
        wire = cluster.network.wire("CA", peer)
        wire.packet_bytes_max = size_bytes
        wire.flow()


async def keep_writing(cluster: Cluster, name: str, size: int) -> None:
    while True:
        with suppress(Rejected, Unknown):
            await cluster.replicas[name].propose(filler(size), writes=[name.encode()])
        await trio.sleep(1.3)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_a_replica_whose_writes_time_out_is_not_ready_until_they_would_succeed(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str
) -> None:
    async with running(replace(make_config(3), protocol=protocol, leader=LeaderConfig(preferred="VA"))) as cluster:
        await trio.sleep(SETTLE_S)
        limit_packets(cluster, 2_000)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_writing, cluster, "VA", 1)
            nursery.start_soon(keep_writing, cluster, "CA", 3_000)
            await trio.sleep(15)
            for _ in range(20):
                await trio.sleep(1)
                assert [each["ready"] for each in statuses(cluster)] == [False, True, True]
            assert "CA" in Health.of(statuses(cluster)).faults
            nursery.cancel_scope.cancel()
        limit_packets(cluster, 1 << 30)
        await until(lambda: cluster.replicas["CA"].status()["ready"])
        await trio.sleep(SETTLE_S)
        assert await takes_writes(cluster) == ["CA", "IR", "VA"]
