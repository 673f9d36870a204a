"""The shell lines of the systemd timer and of the CronJob, at a real replica."""

import re
import sys
from pathlib import Path

import pytest
import trio

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from tests.conftest import WITHIN_S
from tests.e2e.deploy.hosts import DEPLOY, MANIFESTS, pod_of

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

UNIT = (DEPLOY / "epaxos-backup.service").read_text().replace("%%", "%").replace("$$", "$")
(CONTAINER,) = pod_of(MANIFESTS["CronJob", "epaxos-backup"])["containers"]
SCRIPTS = " && ".join(re.findall(r"^ExecStart\w*=(.*)", UNIT, re.MULTILINE)), CONTAINER["command"][-1]


async def test_the_last_backups_stay_and_a_failure_deletes_none(tmp_path: Path) -> None:
    async def run(script: str) -> int:
        script = script.replace("/opt/epaxos", sys.prefix).replace("/etc/epaxos", str(tmp_path))
        env = {"KEEP": "2", "PATH": f"{sys.prefix}/bin:/usr/bin:/bin"}
        return (await trio.run_process(["sh", "-ec", script], cwd=folder, env=env, check=False)).returncode

    folder, old = tmp_path / "backups", [f"2001010{day}T030000Z.backup" for day in (1, 2, 3)]
    folder.mkdir()
    async with local_cluster(ClusterSpec(names=["CA"], directory=tmp_path)) as cluster:
        await cluster.wait_ready(within_s=WITHIN_S)
        for script in SCRIPTS:
            for name in (*old, "other", f".{old[0]}.abcdefgh.partial"):
                (folder / name).touch()
            assert await run(script.replace("cluster.toml", "missing.toml")) and len(list(folder.iterdir())) == 5
            assert await run(script) == 0
            kept, new, other = sorted(folder.iterdir())
            assert (kept.name, other.name) == (old[-1], "other") and new.stat().st_size
            new.unlink()
