"""Workloads on an existing cluster with TLS and a password, and on a real etcd. No figure is asserted."""

import json
import os
import shutil
import time
from functools import partial

import pytest
import trio
from click.testing import CliRunner

from epaxos.bench.__main__ import bench
from epaxos.bench.experiments.site import SiteOptions, run_site
from epaxos.bench.harness import places
from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from epaxos.bench.load.workload import YCSB, CellLoad
from epaxos.bench.report.site_files import comparison
from epaxos.client import Client
from epaxos.node.config import Config
from epaxos.topology.files import parse
from tests.conftest import WITHIN_S

pytestmark = pytest.mark.e2e

MATRIX = 'sites = ["A", "B", "C"]\nrtt_ms = [[0, 100, 120], [100, 0, 140], [120, 140, 0]]\n'


def test_sites_load_a_cluster_together_and_leave_its_keys_alone(tmp_path, monkeypatch):
    matrix, path, plain = tmp_path / "far.toml", tmp_path / "cluster.toml", LocalCluster._config_text
    matrix.write_text(MATRIX)
    load = CellLoad(seconds=1, warmup_seconds=0.2, clients=1, rate_per_s=4, keys=2, **YCSB["ycsb-f"])
    files = []

    async def with_password(cluster):
        return 'password = "only for this test"\n' + await plain(cluster)

    async def site(name, start_s):
        files.append(await run_site(SiteOptions(Config.load(path), name, load, start_s, "bench:"), lambda _: None))

    async def main():
        spec = ClusterSpec(names="ABC", directory=tmp_path, emulate=str(matrix), tls="all")
        async with local_cluster(spec):
            run = partial(trio.run_process, cwd=tmp_path, capture_stdout=True)
            await run([*spec.program, "status", "--wait", str(WITHIN_S)])
            printed = (await run([*spec.program, "bench", "matrix", "--seconds", "2"])).stdout
            assert parse(printed, name="live", where="live.toml").between_us("B", "C") >= 139_000
            async with Client(path) as client:
                await client.set("zipf:0", "mine")
                start_s = int(time.time()) + 8
                async with trio.open_nursery() as nursery:
                    for name in "ABC":
                        nursery.start_soon(site, name, start_s)
                assert (await client.execute("DBSIZE"), await client.get("zipf:0")) == (1, b"mine")

    monkeypatch.setattr(LocalCluster, "_config_text", with_password)
    trio.run(main)
    assert [each["wrong"] for each in files] == [[]] * 3
    (cell,) = comparison(json.loads(json.dumps(files)))["cells"]
    assert {kind: each["count"] for kind, each in cell["kinds"].items()} == {"writes": 6, "reads": 6}


def test_a_site_whose_replica_dies_deletes_its_keys_at_another(tmp_path):
    load = CellLoad(seconds=4, warmup_seconds=0.2, clients=1, rate_per_s=10)

    async def kill_after_some_writes(cluster):
        while await cluster.ask("B", "DBSIZE") < 3:  # noqa: ASYNC110
            await trio.sleep(0.05)
        await cluster.kill("A")

    async def main():
        async with local_cluster(ClusterSpec(names="ABC", directory=tmp_path)) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            options = SiteOptions(Config.load(tmp_path / "cluster.toml"), "A", load, None, "bench:")
            with trio.fail_after(WITHIN_S):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(kill_after_some_writes, cluster)
                    wrong = (await run_site(options, lambda _: None))["wrong"]
            assert "commands failed" in wrong and "may still be applied" in str(wrong)
            assert await cluster.ask("B", "DBSIZE") < 3, "only a write in flight may be recovered later"

    trio.run(main)


@pytest.mark.netns
@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("etcd"), reason="needs root and etcd")
def test_etcd_answers_the_same_commands_under_the_same_leader(tmp_path, monkeypatch):
    monkeypatch.setattr(places, "NAME", f"etcd{os.getpid()}")
    (tmp_path / "far.toml").write_text(MATRIX)
    words = f"compare --matrix {tmp_path}/far.toml --protocols raft --etcd --leaders C --workload ycsb-a --keys 2"
    words += " --value-bytes 40000 --clients 1 --rate 4 --seconds 1 --json"
    cells = json.loads(CliRunner().invoke(bench, words, catch_exceptions=False).stdout)["cells"]
    assert [cell["label"] for cell in cells] == ["raft, leader C", "etcd, leader C"]
    assert [each["count"] for cell in cells for each in cell["kinds"].values()] == [6] * 4
