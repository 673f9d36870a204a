"""Workers of other people's packages at two sites, while the replica of a third site is killed and started again."""

from pathlib import Path

import pytest
import trio

from tests.conftest import WITHIN_S
from tests.e2e.packages.outage import WORKERS, run

pytestmark = [pytest.mark.e2e, pytest.mark.alone, pytest.mark.trio]

JOBS = 210


@pytest.mark.parametrize("package", WORKERS)
async def test_each_job_runs_once_though_a_replica_is_killed(package: str, tmp_path: Path) -> None:
    with trio.fail_after(WITHIN_S):
        outcome = await run(package, JOBS, tmp_path)
    assert outcome.runs == dict.fromkeys(range(JOBS), 1)
