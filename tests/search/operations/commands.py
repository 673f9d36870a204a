"""Run a command line of `epaxos` as a task, alongside all others.

A command blocks in `trio.run`, which cannot nest. So that call is deferred: it unwinds the command, its function is
awaited, and the command runs again from its start, where the same call now returns the outcome. Commands only read
their arguments and files before that call.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

import outcome
import trio

from tests.search.operations.hosts import PROCESS, Process

Program = Callable[[Sequence[str]], int]
"""The command `epaxos`: it takes the arguments, and returns the exit code."""

_OUTCOMES: Final = ContextVar[Iterator[outcome.Outcome[Any]]]("outcomes")
"""The outcomes of the calls that the current command has deferred so far."""


class _Deferred(BaseException):
    """Carries an asynchronous function out of a command."""

    def __init__(self, function: Callable[[], Awaitable[Any]]) -> None:
        self.function = function


def defer(function: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
    """Stand in for `trio.run`."""
    match next(_OUTCOMES.get(), None):
        case outcome.Value(value=value):
            return value
        case outcome.Error(error=error):
            raise error
    raise _Deferred(partial(function, *arguments))


async def execute(program: Program, process: Process, words: Sequence[str]) -> None:
    """Run `epaxos WORDS` in this task, until it exits or is killed. An unexpected error is raised."""
    PROCESS.set(process)
    outcomes: list[outcome.Outcome[Any]] = []
    try:
        with process.scope:
            while process.code is None:
                await trio.lowlevel.checkpoint()
                _OUTCOMES.set(iter(outcomes))
                try:
                    process.code = program(words)
                except _Deferred as deferred:
                    function = deferred.function
                else:
                    break
                outcomes.append(await outcome.acapture(function))
    finally:
        for release in process.at_exit:
            release()
        process.ended.set()


async def execute_replica(program: Program, process: Process, words: Sequence[str]) -> None:
    """As `execute`, for a program that has the data directory of its host."""
    identity, left = process.host.data / "identity", list[bytes]()
    process.at_exit.append(lambda: left.append(identity.read_bytes() if identity.exists() else b""))
    await execute(program, process, words)
    if process.is_killed and left[0]:
        identity.write_bytes(left[0])  # undoes what the code has written while it unwound
