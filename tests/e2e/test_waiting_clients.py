"""redis-py clients that wait for elements at three replicas."""

from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import redis
import trio

from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from tests.conftest import WITHIN_S

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

NAMES = ("CA", "VA", "IR")
JOBS = [b"%d" % number for number in range(300)]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    async with local_cluster(ClusterSpec(names=NAMES, directory=tmp_path)) as running:
        await running.wait_ready(within_s=WITHIN_S)
        yield running


def take(port: int, protocol: int) -> list[bytes]:
    """Take jobs until there is the one that says stop, and leave that to the next client."""
    found = []
    with redis.Redis(port=port, protocol=protocol, socket_timeout=WITHIN_S) as kv:
        while True:
            _, job = kv.blpop(["urgent", "jobs"], timeout=0)
            if job == b"stop":
                kv.rpush("jobs", job)
                return found
            found.append(job)


def give(port: int) -> None:
    with redis.Redis(port=port) as kv:
        for job in JOBS:
            kv.rpush("jobs", job)
        kv.rpush("jobs", "stop")


async def test_consumers_at_all_sites_take_every_job_once(cluster: LocalCluster) -> None:
    taken: Counter[bytes] = Counter()

    async def consume(port: int, protocol: int) -> None:
        taken.update(await trio.to_thread.run_sync(take, port, protocol))

    with trio.fail_after(WITHIN_S):
        async with trio.open_nursery() as nursery:
            for name in NAMES:
                for protocol in (2, 3):
                    nursery.start_soon(consume, cluster.port(name), protocol)
            await trio.to_thread.run_sync(give, cluster.port("VA"))
    assert taken == Counter(JOBS)


def leave_while_waiting(ports: list[int]) -> None:
    with redis.Redis(port=ports[0]) as gone, redis.Redis(port=ports[0]) as other:
        connection = gone.connection_pool.get_connection()
        connection.send_command("BLPOP", "left", 0)
        while other.info("clients")["blocked_clients"] != 1:
            assert not connection.can_read(), connection.read_response()
        connection.disconnect()
        while other.info("clients")["blocked_clients"]:
            pass
    with redis.Redis(port=ports[1]) as kv:
        kv.rpush("left", "a")
        assert kv.blmove("left", "kept", 1, "LEFT", "RIGHT") == b"a"


async def test_a_client_that_leaves_takes_nothing(cluster: LocalCluster) -> None:
    await trio.to_thread.run_sync(leave_while_waiting, [cluster.port(name) for name in NAMES])
