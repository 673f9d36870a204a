"""The example that hands out jobs, in virtual time."""

import importlib
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from epaxos.node.config import Config
from tests.conftest import ClusterText
from tests.support.cluster import running

pytestmark = pytest.mark.trio


@pytest.fixture
def jobs(repository: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(str(repository / "examples"))
    return importlib.import_module("jobs")


@pytest.mark.slow
async def test_a_worker_goes_on_after_hours_without_a_job(
    autojump_clock: MockClock, cluster_text: ClusterText, jobs: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    config = Config.parse(cluster_text(3, extra="[limits]\nsession_idle_ms = 10000\n"))
    async with trio.open_nursery() as nursery, running(config, jobs.Jobs) as cluster:
        nursery.start_soon(jobs.work, cluster.replicas["VA"], "alice")
        for job in ("wash", "dry"):
            await trio.sleep(60)
            await cluster.replicas["CA"].propose(f"put {job}".encode(), writes=jobs.QUEUE)
        await trio.sleep(1)
        assert capsys.readouterr().out == "alice has wash\nalice has dry\n"
        listed = await cluster.replicas["CA"].read(
            lambda held: (list(held.waiting), held.count, dict(held.taken)), reads=jobs.QUEUE
        )
        assert listed == ([], 2, {})
        nursery.cancel_scope.cancel()
