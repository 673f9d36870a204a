"""A replica whose log goes to a pager that is left open."""

import fcntl
import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from epaxos import Client, Rejected
from epaxos.bench.harness.ports import free_ports
from tests.conftest import WITHIN_S, ClusterText

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

COMMITS = 100
"""Each is a line of at least 50 bytes, and the pipe holds 4096."""

FILL = """
import os, sys
os.set_blocking(2, False)
try:
    while True:
        os.write(2, b"x" * 4096)
except BlockingIOError:
    os.set_blocking(2, True)
os.execv(sys.argv[1], sys.argv[1:])
"""
"""Runs a command with a standard error that takes nothing more."""


async def test_a_replica_serves_and_stops_although_nothing_reads_its_log(
    tmp_path: Path, cluster_text: ClusterText
) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text(cluster_text(1, ports=free_ports(2)))
    words = [sys.executable, "-m", "epaxos", "replica", "CA", "--config", str(file), "--data", str(tmp_path / "CA")]
    process = await trio.lowlevel.open_process([*words, "--trace"], stderr=subprocess.PIPE)
    assert isinstance(process.stderr, trio.lowlevel.FdStream)
    fcntl.fcntl(process.stderr.fileno(), fcntl.F_SETPIPE_SZ, 4096)
    try:
        with trio.fail_after(WITHIN_S):
            async with Client(file) as client:
                while True:
                    try:
                        await client.set("k", "0")
                    except Rejected:
                        await trio.sleep(0.05)
                    else:
                        break
                for number in range(COMMITS):
                    await client.set("k", number)
                assert json.loads(await client.execute("EPAXOS", "STATUS"))["log"] == {"dropped": 0}
            process.send_signal(signal.SIGTERM)
            assert await process.wait() == 0
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


async def test_a_replica_that_cannot_start_ends_although_nothing_reads_why(
    tmp_path: Path, cluster_text: ClusterText
) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text(cluster_text(1, ports=free_ports(2)))
    (tmp_path / "CA").mkdir()
    (tmp_path / "CA" / "identity").write_text("damaged")
    words = [sys.executable, "-m", "epaxos", "replica", "CA", "--config", str(file), "--data", str(tmp_path / "CA")]
    process = await trio.lowlevel.open_process([sys.executable, "-c", FILL, *words], stderr=subprocess.PIPE)
    try:
        with trio.fail_after(WITHIN_S):
            assert await process.wait() == 1
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
