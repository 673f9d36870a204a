"""Releases up to 0.5.0 compare passwords in another way. That must not look like a difference, to either side."""

from __future__ import annotations

import os
import signal
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from tests.compat.releases import release
from tests.conftest import WITHIN_S
from tests.support.processes import epaxos

OLD = release("0.5.0")

pytestmark = pytest.mark.skipif(not OLD.in_history, reason="the repository does not have the released commit")


@pytest.mark.e2e
@pytest.mark.trio
async def test_a_mixed_cluster_reports_only_a_true_difference_of_passwords(tmp_path: Path) -> None:
    old = "env", f"PYTHONPATH={OLD.source}", sys.executable, "-P", "-m", "epaxos"
    spec = ClusterSpec(names=("CA", "VA", "IR"), directory=tmp_path, program=old, tls="peers")
    async with local_cluster(spec) as cluster:
        await cluster.wait_ready(within_s=WITHIN_S)
        file = tmp_path / "cluster.toml"
        file.write_text('password = "secret"\n' + file.read_text())
        for name in spec.names:
            os.kill(cluster.pid(name), signal.SIGHUP)
        cluster.spec = replace(spec, program=ClusterSpec.program)

        await cluster.kill("CA")
        await cluster.launch("CA")
        assert (await epaxos(tmp_path, "health", "--wait", str(WITHIN_S))).code == 0

        await cluster.kill("VA")
        await cluster.launch("VA", "--set", "next_password=other")
        with trio.fail_after(WITHIN_S):
            while "3 of 3 ready" not in (said := (await epaxos(tmp_path, "health")).out) or said.count("differ") < 2:
                pass
        assert "those of VA: password" in said and "those of CA: password" in said and "IR" not in said
