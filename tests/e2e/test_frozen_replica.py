"""A replica's process is stopped, while its kernel still accepts connections and data."""

from pathlib import Path

import pytest
import trio

from epaxos import SyncClient
from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from tests.conftest import WITHIN_S
from tests.support.processes import NAMES, epaxos

pytestmark = [pytest.mark.e2e, pytest.mark.trio]


async def test_clients_and_the_command_line_use_another_replica(tmp_path: Path) -> None:
    def work() -> None:
        with SyncClient(tmp_path / "cluster.toml", timeout_s=WITHIN_S) as kv, kv.lock("job", ttl=60, wait_s=0):
            assert kv.incr("n") == 1
            with cluster.frozen("CA"):
                assert kv.incr("n") == 2
                assert trio.from_thread.run(epaxos, tmp_path, "incr", "n").out == "3\n"
                assert trio.from_thread.run(epaxos, tmp_path, "status", "--at", "CA").code == 1

    async with local_cluster(ClusterSpec(names=NAMES, directory=tmp_path)) as cluster:
        await cluster.wait_ready(within_s=WITHIN_S)
        await trio.to_thread.run_sync(work)
        assert await cluster.ask("CA", "INCR", "n") == 4
