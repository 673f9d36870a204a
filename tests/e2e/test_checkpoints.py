"""Real replicas that delete their logs, and one that was away meanwhile."""

import json
from pathlib import Path

import pytest
import trio

from bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from bench.load.resp import RespConnection
from epaxos import cli
from tests.conftest import WITHIN_S

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

VALUE = bytes(10_000)
KEYS = 20


async def write(cluster: LocalCluster, count: int, last: bytes) -> None:
    """Overwrite a few keys again and again at CA, and write `last` to one."""
    async with RespConnection(await cluster.connect("CA")) as connection:
        for number in range(count):
            await connection.call(b"SET", b"k%d" % (number % KEYS), VALUE)
        await connection.call(b"SET", b"last", last)


async def test_a_replica_that_was_away_for_long_goes_on_with_the_state_of_another(tmp_path: Path) -> None:
    limits = {"checkpoint_bytes": 1 << 20, "log_bytes": 0, "away_bytes": 0}
    spec = ClusterSpec(names=("CA", "VA", "IR"), directory=tmp_path, limits=limits)
    with trio.fail_after(WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            await write(cluster, 300, b"one")
            await cluster.kill("IR")
            await write(cluster, 1_000, b"two")
            await cluster.launch("IR")
            await cluster.wait_quiet(within_s=WITHIN_S)
            assert await cluster.ask("IR", "GET", "last") == b"two"
            statuses = [await cluster.status(name) for name in cluster.spec.names]
            assert len({status["executed"] for status in statuses}) == 1
            assert all(status["checkpoints"]["kept"] > 5 for status in statuses)
    events = [json.loads(line)["event"] for line in (tmp_path / "IR.log").read_text().splitlines()]
    assert events.count("state_fetched") == 1


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_reset_state_has_a_replica_fetch_a_snapshot_and_replay_its_own_log(tmp_path: Path, protocol: str) -> None:
    limits = {"checkpoint_bytes": 1 << 18}
    spec = ClusterSpec(names=("CA", "VA", "IR"), directory=tmp_path, protocol=protocol, limits=limits)
    data = str(tmp_path / "IR")
    with trio.fail_after(WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            while not (await cluster.status("IR"))["checkpoints"]["kept_everywhere"]:
                await write(cluster, 10, b"one")
            assert cli.run(["reset-state", data, "--force"]) == 1, "the directory is in use"
            await cluster.stop("IR")
            assert cli.run(["reset-state", data]) == 2, "it has not diverged"
            assert cli.run(["reset-state", data, "--force"]) == 0
            assert cli.run(["inspect", data, "--verify"]) == 0
            await cluster.launch("IR")
            await cluster.wait_until("IR", lambda _, status: status["ready"], what="ready", within_s=WITHIN_S)
            assert await cluster.ask("IR", "GET", "last") == b"one"
    assert "state_fetched" in (tmp_path / "IR.log").read_text()
