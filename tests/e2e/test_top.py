"""`epaxos top` on a terminal, and `epaxos health`, against real replicas."""

import json
import os
import pty
import sys
import termios
from functools import partial
from pathlib import Path

import pytest
import trio

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from tests.conftest import WITHIN_S
from tests.support.processes import NAMES, Done, epaxos

pytestmark = [pytest.mark.e2e, pytest.mark.trio]


async def test_both_notice_a_dead_replica(tmp_path: Path) -> None:
    async def until(text: bytes) -> None:
        shown = b""
        while text not in shown:
            shown += await screen.receive_some()

    master, slave = pty.openpty()
    before = termios.tcgetattr(slave)
    with trio.fail_after(WITHIN_S), open(slave, "rb", buffering=0):  # noqa: ASYNC230
        async with (
            local_cluster(ClusterSpec(names=NAMES, directory=tmp_path)) as cluster,
            trio.lowlevel.FdStream(master) as screen,
            trio.open_nursery() as nursery,
        ):
            await cluster.wait_ready(within_s=WITHIN_S)
            command, env = [sys.executable, "-m", "epaxos", "top"], {**os.environ, "TERM": "xterm"}
            nursery.start_soon(partial(trio.run_process, command, cwd=tmp_path, env=env, stdin=slave, stdout=slave))
            await until(b"healthy")
            assert await epaxos(tmp_path, "health") == Done(0, "healthy: 3 of 3 ready, 1 voter may fail\n", "")
            await cluster.kill("IR")
            await until(b"degraded")
            await screen.send_all(b"q")
            await until(b"\x1b[?1049l")  # back to the normal screen
            assert termios.tcgetattr(slave) == before
            code, out, _ = await epaxos(tmp_path, "health")
            assert (code, out.count("\n")) == (1, 1)
            assert out.startswith("degraded: 2 of 3 ready, no voter may fail; IR: ")
            rows = json.loads((await epaxos(tmp_path, "top", "--json")).out)
            assert [row["optimum_us"] is None for row in rows] == [False, False, True]
