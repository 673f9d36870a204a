"""The rolling upgrade of a cluster with `peer_key` from 0.13.0, whose client port does not speak that key's TLS."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from tests.compat.releases import release
from tests.conftest import WITHIN_S
from tests.support.processes import NAMES, epaxos

pytestmark = [pytest.mark.e2e, pytest.mark.trio]


async def test_commands_name_the_way_past_replicas_of_0_13_0(tmp_path: Path) -> None:
    if not (old := release("0.13.0")).in_history:
        pytest.skip("the history here does not reach back to 0.13.0: `git fetch --unshallow` gets it")
    program = ("env", f"PYTHONPATH={old.source}", sys.executable, "-P", "-m", "epaxos")
    spec = ClusterSpec(names=NAMES, directory=tmp_path, program=program, tls="peers")
    async with local_cluster(spec) as cluster:
        await cluster.wait_ready(within_s=WITHIN_S)
        for line in "health", "status", "get key", f"backup {tmp_path / 'backup'}":
            done = await epaxos(tmp_path, *line.split())
            assert done.code and "`--set tls.clients=off`" in " ".join((done.out + done.err).split()), done
        cluster.spec = replace(spec, program=ClusterSpec.program)
        for name in NAMES:
            done = await epaxos(tmp_path, "health", "--without", name, "--wait", "60", "--set", "tls.clients=off")
            assert not done.code, done
            await cluster.stop(name)
            await cluster.launch(name)
        for line in "health --wait 60", f"backup {tmp_path / 'backup'}", "finish-upgrade":
            done = await epaxos(tmp_path, *line.split())
            assert not done.code, done
