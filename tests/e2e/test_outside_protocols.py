"""The protocols of the page and of `examples/`, installed by pip, and used through the command line."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace

import pytest
import trio

from epaxos.bench.harness.cluster import ClusterError, ClusterSpec, local_cluster
from tests.conftest import WITHIN_S
from tests.support.packages import MENCIUS, block

pytestmark = pytest.mark.e2e


def installed(source):
    """Install a package into a folder of its own, and return the command `epaxos` that sees it."""
    words = ["install", "--quiet", "--disable-pip-version-check", "--target", source / "site", source]
    subprocess.run([sys.executable, "-m", "pip", *words], check=True, capture_output=True)
    path = os.pathsep.join(filter(None, [str(source / "site"), os.environ.get("PYTHONPATH")]))
    return ("env", f"PYTHONPATH={path}", *ClusterSpec.program)


@pytest.fixture
def with_mencius(tmp_path):
    return installed(shutil.copytree(MENCIUS, tmp_path / "package"))


def run(program, line):
    done = subprocess.run([*program, *line.split()], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_mencius_passes_seeds_with_all_faults_and_is_compared_under_its_own_name(with_mencius):
    found = json.loads(run(with_mencius, "sim --protocol mencius --seeds 1..12 --jobs 1 --json"))
    assert found["seeds"] == 12 and found["violations"] == []
    line = "bench compare --backend virtual --sites CA,VA,IR --leaders best --conflicts 0 --seconds 2"
    said = run(with_mencius, f"{line} --protocols mencius,raft")
    assert "Mencius" in said.partition("\n\n")[0] and "EPaxos" not in said


def test_the_commands_of_the_page_work(tmp_path):
    (tmp_path / "relay.py").write_text(block("python"))
    (tmp_path / "pyproject.toml").write_text(block("toml"))
    program, (_, seeds, compare) = installed(tmp_path), block("sh").splitlines()
    assert "0 violations" in run(program, seeds.removeprefix("epaxos"))
    cells = json.loads(run(program, compare.removeprefix("epaxos") + " --seconds 1 --conflicts 0 --json"))["cells"]
    assert {cell["protocol"] for cell in cells if cell["mean_bound_us"] is None} == {"relay"}


@pytest.mark.trio
async def test_a_cluster_switches_to_mencius_and_back_and_a_replica_without_it_says_so(with_mencius, tmp_path):
    (tmp_path / "cluster").mkdir()
    spec = ClusterSpec(names=("CA", "VA", "IR"), directory=tmp_path / "cluster", program=with_mencius)

    async def refuses_without_the_package():
        cluster.spec = replace(spec, program=ClusterSpec.program)
        await cluster.launch("IR")
        with pytest.raises(ClusterError, match="protocol 'mencius' is not installed here"):
            await cluster.wait_until("IR", lambda *_: False, within_s=WITHIN_S, what="stop")
        await cluster.kill("IR")
        cluster.spec = spec
        await cluster.launch("IR")
        await cluster.wait_ready(within_s=WITHIN_S)

    with trio.fail_after(WITHIN_S):
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            assert await cluster.ask("IR", "INCR", "n") == 1
            await cluster.kill("IR")
            await cluster.administer("protocol", "mencius")
            assert await cluster.ask("VA", "INCR", "n") == 2
            await refuses_without_the_package()  # by its peers
            assert await cluster.ask("IR", "INCR", "n") == 3
            await cluster.kill("IR")
            await refuses_without_the_package()  # by its directory
            await cluster.administer("protocol", "epaxos")
            assert [await cluster.ask(name, "INCR", "n") for name in spec.names] == [4, 5, 6]
