"""Real processes: the command line, programs that run alongside a test, and a machine with a network of its own."""

import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

from epaxos.topology import load
from tests.conftest import WITHIN_S

NAMES = ("CA", "VA", "IR")
NODE = Path(__file__).parents[1] / "e2e" / "nodejs"
needs_node = pytest.mark.skipif(
    not (shutil.which("node") and (NODE / "node_modules").is_dir()),
    reason="node or its Redis clients are missing: `npm ci` in tests/e2e/nodejs installs these",
)


class Done(NamedTuple):
    """How a command ended."""

    code: int
    out: str
    err: str


async def epaxos(directory: Path, *words: str) -> Done:
    """Run one command line with the cluster of `directory`."""
    command = [sys.executable, "-m", "epaxos", *words]
    config = ["--config", str(directory / "cluster.toml")]
    with trio.fail_after(WITHIN_S):
        done = await trio.run_process([*command, *config], capture_stdout=True, capture_stderr=True, check=False)
    return Done(done.returncode, done.stdout.decode(), done.stderr.decode())


class Program:
    """A running example, and what it prints."""

    def __init__(self, process: trio.Process) -> None:
        self.process = process
        self._printed = b""

    async def lines(self, count: int) -> list[str]:
        """The next so many lines that it prints."""
        assert self.process.stdout is not None
        with trio.fail_after(WITHIN_S):
            while self._printed.count(b"\n") < count:
                received = await self.process.stdout.receive_some()
                assert received, f"it ended and printed only {self._printed.decode()!r}"
                self._printed += received
        *found, self._printed = self._printed.split(b"\n", count)
        return [line.decode() for line in found]

    async def interrupt(self) -> None:
        """Press Ctrl-C, and wait for its end."""
        self.process.send_signal(signal.SIGINT)
        with trio.fail_after(WITHIN_S):
            await self.process.wait()


@asynccontextmanager
async def running(folder: Path, *words: str) -> AsyncIterator[Program]:
    """An example, until the block is left."""
    process = await trio.lowlevel.open_process(
        ["env", "--default-signal=INT", sys.executable, *words],  # a background job of a shell ignores Ctrl-C
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    try:
        yield Program(process)
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


MACHINE = [sys.executable, "-m", "topology", "machine", "--"]
GRYFF5 = load("gryff5")


def in_machine(*words: str) -> subprocess.CompletedProcess[str]:
    """What a command says there. It must succeed."""
    done = subprocess.run([*MACHINE, *words], capture_output=True, text=True, timeout=WITHIN_S, check=False)
    assert done.returncode == 0, f"{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done
