"""Run a command of the system while a lock of the cluster is held."""

import os
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Final

import trio

from epaxos.client import Client
from epaxos.errors import ConfigError, EpaxosError
from epaxos.node.config import Config
from epaxos.runtime.nursery import bare_nursery
from epaxos.runtime.terminal.console import Console
from epaxos.runtime.terminal.process_group import ProcessGroup, process_group
from epaxos.runtime.unix import signal

TOKEN: Final = "EPAXOS_TOKEN"
"""The variable that tells the command the token of the lock."""
_ENDING: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
_OTHER: Final = (signal.SIGUSR1, signal.SIGUSR2)
_SUSPENDING: Final = (signal.SIGTSTP, signal.SIGTTIN)
"""These are dropped: a suspended holder would lose the lock while its command runs."""
_ASK_S: Final = 3.0
_BY_SIGNAL: Final = 128
"""The number that a shell adds to that of a fatal signal, to form the command's exit code."""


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

    The lock is released only after all processes of the command have exited.
    """
    command = _without_dashes(command)
    group: ProcessGroup | None = None
    code = 0

    async def forward(signals: AsyncIterator[int]) -> None:
        nonlocal code
        async for number in signals:
            if number in _SUSPENDING:
                continue
            if group is None:
                code = _BY_SIGNAL + number
                nursery.cancel_scope.cancel()
            elif number in _ENDING:
                group.interrupt(number)
            else:
                group.send(number)

    # A signal that is ignored, as under nohup, stays ignored for the command too.
    caught = [each for each in (*_ENDING, *_OTHER, *_SUSPENDING) if signal.getsignal(each) != signal.SIG_IGN]
    with trio.open_signal_receiver(*caught) as signals:
        async with Client(config, near) as kv, bare_nursery() as nursery:
            nursery.start_soon(forward, signals)
            try:
                async with kv.lock(name, ttl=ttl, wait_s=wait_s) as held:
                    await trio.lowlevel.checkpoint_if_cancelled()
                    env = {**os.environ, TOKEN: str(held.token)}
                    async with process_group(command, env, sys.stderr if console.as_json else None) as group:
                        code = await group.wait()
            except TimeoutError as error:
                raise NotFree(f"{error}{await _holder(kv, name)}") from None
            except OSError as error:
                raise ConfigError(f"{command[0]} cannot be run: {error.strerror}") from None
            code = code if code >= 0 else _BY_SIGNAL - code
            if console.as_json:
                console.result({"lock": name, "token": held.token, "exit": code}, "")
            nursery.cancel_scope.cancel()
    return code


def _without_dashes(command: Sequence[str]) -> Sequence[str]:
    """Return the command without the `--` before it. Raises ConfigError if there is no command."""
    if command[0] == "--" and len(command) > 1:
        return command[1:]
    if command[0].startswith("-"):
        raise ConfigError("expected a command after the lock's name: epaxos lock [OPTIONS] NAME -- COMMAND...")
    return command


async def _holder(kv: Client, name: str) -> str:
    """Return the end of an error message that names the lock's holder, if the cluster tells it in time."""
    with trio.move_on_after(_ASK_S), suppress(EpaxosError):
        if holder := await kv.leader(name):
            return f" (taken by {holder.decode(errors='backslashreplace')})"
    return ""
