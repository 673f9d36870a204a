"""`epaxos lock` with real processes: arguments, signals, the process group and the terminal."""

import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from subprocess import PIPE

import pytest
import trio

from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from tests.conftest import WITHIN_S

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

LOCK = (sys.executable, "-m", "epaxos", "lock")
FAMILY = "sleep 600 & echo held; wait"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    async with local_cluster(ClusterSpec(names=("CA",), directory=tmp_path)) as running:
        await running.wait_ready(within_s=WITHIN_S)
        yield running


@asynccontextmanager
async def holding(directory: Path, script: str) -> AsyncIterator[trio.Process]:
    """Run a script under a lock. After the block, all of its processes must exit, which closes their output."""
    line = ["env", "--default-signal", *LOCK, "--wait", "0", "job", "--", "sh", "-c", script]
    with trio.fail_after(WITHIN_S):
        async with trio.open_nursery() as nursery:
            holder = await nursery.start(
                partial(trio.run_process, line, cwd=directory, stdin=PIPE, stdout=PIPE, check=False)
            )
            async with holder.stdin, holder.stdout:
                assert await holder.stdout.receive_some() == b"held\n"
                yield holder
                assert await holder.stdout.receive_some() == b""


async def test_signals_end_the_whole_group(cluster: LocalCluster, tmp_path: Path) -> None:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        async with holding(tmp_path, FAMILY) as holder:
            holder.send_signal(number)
        assert holder.returncode == 128 + number
    async with holding(tmp_path, FAMILY) as holder:
        holder.kill()


async def test_the_lock_is_held_until_the_last_process_exits(cluster: LocalCluster, tmp_path: Path) -> None:
    async def is_refused() -> bool:
        done = await trio.run_process([*LOCK, "--wait", "0", "job", "true"], cwd=tmp_path, check=False)
        return done.returncode == 1

    async with holding(tmp_path, f"trap 'read line; exit 7' TERM; {FAMILY}") as holder:
        holder.terminate()
        assert await is_refused()
        await holder.stdin.aclose()
    assert holder.returncode == 7
    async with holding(tmp_path, "exec 3<&0; cat <&3 & echo held") as holder:
        assert await is_refused()
        await holder.stdin.aclose()
    assert await cluster.ask("CA", "EXISTS", "job") == 0


async def test_a_lost_lock_stops_the_whole_group(cluster: LocalCluster, tmp_path: Path) -> None:
    async with holding(tmp_path, FAMILY) as holder:
        await cluster.ask("CA", "DEL", "job")
    assert holder.returncode == 1


async def test_a_missing_command_or_a_late_option_is_a_usage_error(cluster: LocalCluster, tmp_path: Path) -> None:
    for rest in (["--"], ["--wait", "0", "true"]):
        done = await trio.run_process([*LOCK, "job", *rest], cwd=tmp_path, capture_stderr=True, check=False)
        assert done.returncode == 2 and b"expected a command" in done.stderr


async def test_the_command_reads_the_terminal_and_gives_it_back(cluster: LocalCluster, tmp_path: Path) -> None:
    keyboard, terminal = os.openpty()
    line = ["setsid", "--ctty", "sh", "-c", '"$@"; head -n1', "sh", *LOCK, "job", "head", "-n1", "/dev/tty"]
    try:
        os.write(keyboard, b"inside\nafter\n")
        with trio.fail_after(WITHIN_S):
            done = await trio.run_process(line, cwd=tmp_path, stdin=terminal, capture_stdout=True)
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert done.stdout == b"inside\nafter\n"
