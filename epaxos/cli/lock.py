"""Run a command of the system while a lock of the cluster is held."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from collections.abc import Sequence
from typing import Final, TextIO

import trio

from epaxos.client import Client
from epaxos.config import Config
from epaxos.errors import ConfigError, EpaxosError
from epaxos.terminal.console import Console

TOKEN: Final = "EPAXOS_TOKEN"
"""The variable that tells the command the token of the lock."""
_BY_SIGNAL: Final = 128
"""What a shell adds to the number of the signal that ended a command."""


class NotFree(EpaxosError):
    """Another program held the lock for too long."""


async def run(
    config: Config,
    near: str | None,
    name: str,
    command: Sequence[str],
    *,
    ttl: float,
    wait_s: float | None,
    console: Console,
) -> int:
    """Return the exit code of `command`. Raises NotFree if the lock is not free in time, and LockLost if it is lost.

    The command is stopped then (SIGTERM, and SIGKILL five seconds later).
    """
    async with Client(config, near) as kv:
        with trio.CancelScope() as waiting:
            waiting.deadline = math.inf if wait_s is None else trio.current_time() + wait_s
            async with kv.lock(name, ttl=ttl) as held:
                waiting.deadline = math.inf
                code = await _run(command, held.token, sys.stderr if console.as_json else None)
                if console.as_json:
                    console.result({"lock": name, "token": held.token, "exit": code}, "")
                return code
        holder = await kv.leader(name)
    by = "" if holder is None else f" by {holder.decode(errors='backslashreplace')}"
    raise NotFree(f"the lock {name} was still held{by} after {wait_s:g} s")


async def _run(command: Sequence[str], token: int, out: TextIO | None) -> int:
    try:
        done: subprocess.CompletedProcess[bytes] = await trio.run_process(
            command, stdin=None, stdout=out, check=False, env={**os.environ, TOKEN: str(token)}
        )
    except OSError as error:
        raise ConfigError(f"{command[0]} cannot be run: {error.strerror}") from None
    return done.returncode if done.returncode >= 0 else _BY_SIGNAL - done.returncode
