"""Processes with the packages, which end with all that they started."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path
from typing import IO, Final

import trio

ENVIRONMENTS: Final = Path(sys.prefix) / "packages"
"""Where `.ci/install packages` installs the packages."""
NODE_MODULES: Final = ENVIRONMENTS / "node" / "node_modules"


def python(
    environment: str,
    folder: Path,
    words: Sequence[str],
    output: IO[bytes],
    variables: Mapping[str, str] | None = None,
) -> AbstractAsyncContextManager[trio.Process]:
    """Run Python with these words in a folder until the block ends. Its standard input is a pipe.

    Raises FileNotFoundError if the environment was never installed.
    """
    interpreter = ENVIRONMENTS / environment / "bin" / "python"
    return _running(interpreter, [str(interpreter), *words], folder, output, variables or {})


def node(folder: Path, words: Sequence[str], output: IO[bytes]) -> AbstractAsyncContextManager[trio.Process]:
    """As `python`, with node and the packages of `node/package.json`."""
    return _running(NODE_MODULES, ["node", *words], folder, output, {"NODE_PATH": str(NODE_MODULES)})


def ruby(folder: Path, words: Sequence[str], output: IO[bytes]) -> AbstractAsyncContextManager[trio.Process]:
    """As `python`, with the Ruby and the gems of the system."""
    return _running(Path(shutil.which("ruby") or "ruby"), ["ruby", *words], folder, output, {})


@asynccontextmanager
async def _running(
    needed: Path, command: Sequence[str], folder: Path, output: IO[bytes], variables: Mapping[str, str]
) -> AsyncIterator[trio.Process]:
    if not await trio.Path(needed).exists():
        raise FileNotFoundError(
            f"{needed} does not exist: `.ci/install packages` or `.ci/install programs` installs it"
        )
    process = await trio.lowlevel.open_process(
        command,
        cwd=folder,
        env={**os.environ, **variables},
        stdin=subprocess.PIPE,
        stdout=output,
        stderr=output,
        start_new_session=True,
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with trio.CancelScope(shield=True):
            await process.wait()


def printed(output: IO[bytes]) -> str:
    """Return all that a process has written."""
    output.seek(0)
    return output.read().decode(errors="replace")


def stop_when_terminated() -> None:
    """Let SIGTERM, as `timeout` sends it, end this program like Ctrl-C does. Otherwise it would leave processes."""
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
