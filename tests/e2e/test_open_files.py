"""A replica that may open few files, and clients that would take them all."""

import json
import signal
import subprocess
import sys
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest
import trio

from epaxos.bench.harness.ports import free_ports
from epaxos.node.config import Config
from tests.conftest import WITHIN_S, ClusterText

pytestmark = [pytest.mark.e2e, pytest.mark.trio]

FILES = 200
"""The limit of the system on the files that the replica may open."""
CLIENTS = 260


def replica(name: str, file: Path, files: int) -> list[str]:
    """Return the command that runs a replica which may open that many files."""
    words = [sys.executable, "-m", "epaxos", "replica", name, "--config", str(file), "--data", str(file.parent / name)]
    return ["bash", "-c", f'ulimit -n {files} && exec "$@"', "bash", *words, "--exit-with-parent"]


async def kill(process: trio.Process) -> None:
    """End a replica whose test is over, even one that has no file left to notice."""
    process.kill()


async def until(event: str, process: trio.Process) -> str:
    """Return what a replica logs from here on, up to the line with `event`."""
    assert process.stderr is not None
    said = ""
    while f'"{event}"' not in said:
        said += (await process.stderr.receive_some()).decode()
    return said


async def test_clients_never_take_the_files_of_links(tmp_path: Path, cluster_text: ClusterText) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text(cluster_text(3, ports=free_ports(6)))
    client = Config.load(file).replica("CA").client
    with trio.fail_after(WITHIN_S):
        async with AsyncExitStack() as stack, trio.open_nursery() as nursery:

            async def start(name: str) -> trio.Process:
                command = replica(name, file, FILES)
                run = partial(trio.run_process, command, stderr=subprocess.PIPE, deliver_cancel=kill)
                process: trio.Process = await nursery.start(run)
                return process

            ca = await start("CA")
            assert "few_files" in await until("listening", ca)
            ca.send_signal(signal.SIGSTOP)  # so that it finds them all at once
            idle = [await stack.enter_async_context(await trio.open_tcp_stream(*client)) for _ in range(CLIENTS)]
            ca.send_signal(signal.SIGCONT)
            # The last to come is told why it cannot stay.
            assert await idle[-1].receive_some() == b"-ERR max number of clients reached\r\n"
            await until("clients_refused", ca)
            await start("IR")
            await until("peer_up", await start("VA"))
            await idle[0].send_all(b"SET k v\r\n")
            assert await idle[0].receive_some() == b"+OK\r\n"
            await idle[0].send_all(b"EPAXOS STATUS\r\n")
            clients = json.loads((await idle[0].receive_some()).split(b"\r\n")[1])["clients"]
            assert clients["connected"] == clients["max"] < FILES
            assert clients["refused"] == CLIENTS - clients["max"]
            nursery.cancel_scope.cancel()


async def test_a_limit_that_leaves_no_room_for_clients_is_refused(tmp_path: Path, cluster_text: ClusterText) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text(cluster_text(1, ports=free_ports(2)))
    with trio.fail_after(WITHIN_S):
        done = await trio.run_process(replica("CA", file, 60), capture_stderr=True, check=False)
    assert done.returncode == 2
    assert b"this process may open 60 files" in done.stderr
