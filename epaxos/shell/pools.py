"""Pools: single commands of many clients that arrive before one turn. Together they cost the engine as much as one.

All commands of a pool write one key each, or all read one. So their shared stream makes none wait for a command on
another key.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from copy import copy
from functools import partial
from types import MethodType
from typing import Final, TypeVar

import trio
from outcome import Value

from epaxos.command import WHOLE, Command, has_one_key
from epaxos.config import Config
from epaxos.engine.submission import SubmitSingly, Waiter
from epaxos.errors import Rejected, Unknown
from epaxos.packing import encode_run, keys_read, merge_runs
from epaxos.sessions.table import Outcome

POOLED_BYTES_MAX: Final = 1024
"""The largest command in a pool, with its key."""


class TaskPool:
    """The commands of tasks in this process, and their `Waiter`."""

    def __init__(self, stream: int, deadline_s: float, cancel: Callable[[Waiter], None]) -> None:
        self.deadline_s = deadline_s
        self.commands: dict[trio.lowlevel.Task, Command] = {}
        """Of the tasks that wait."""
        self._stream = stream
        self._cancel = cancel
        self._tasks: list[trio.lowlevel.Task] = []
        """In the order of the submitted run."""

    def leave(self, task: trio.lowlevel.Task, raise_cancel: object) -> trio.lowlevel.Abort:
        """Forget a task that is cancelled."""
        del self.commands[task]
        if self._tasks and not self.commands:
            self._cancel(self)
        return trio.lowlevel.Abort.SUCCEEDED

    def close(self, secret: bytes) -> SubmitSingly:
        """Return the submission. There is at least one command."""
        self._tasks = list(self.commands)
        run = encode_run(secret, self.commands.values())
        return SubmitSingly(self, self._stream, run, len(self._tasks), math.ceil(self.deadline_s * 1e6))

    def reply(self, first: int, count: int, data: Outcome) -> None:
        """See `submission.Waiter`."""
        task = self._tasks[first]
        if self.commands.pop(task, None):
            trio.lowlevel.reschedule(task, Value(data))

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """See `submission.Waiter`."""
        for number in range(first, first + count):
            self.reply(number, 1, copy(error))  # each task raises its own


class RunPool:
    """The packed commands of connections, and their `Waiter`. A client that leaves does not cancel its command."""

    def __init__(self, stream: int, deadline_s: float) -> None:
        self.stream = stream
        self.commands: list[bytes] = []
        self.waiters: list[Waiter] = []
        self._deadline_s = deadline_s

    def close(self, secret: bytes) -> SubmitSingly:
        """Return the submission."""
        run, self.commands = merge_runs(self.commands), []
        return SubmitSingly(self, self.stream, run, len(self.waiters), math.ceil(self._deadline_s * 1e6))

    def reply(self, first: int, count: int, data: bytes) -> None:
        """See `submission.Waiter`."""
        self.waiters[first].reply(0, 1, data)

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """See `submission.Waiter`."""
        for waiter in self.waiters[first : first + count]:
            waiter.fail(0, 1, error)


_Pool = TypeVar("_Pool", TaskPool, RunPool)


class Pools:
    """The pools of the next turn."""

    def __init__(self, config: Config, cancel: Callable[[Waiter], None], wake: Callable[[], None]) -> None:
        limits = config.limits
        self.waiting: list[TaskPool | RunPool] = []
        self.lacks = 0
        """The packed commands that may still join before the pools need a turn. See `Turn.lacks`."""
        self._of_tasks: dict[int, TaskPool] = {}
        """The newest ones, by the flags of their commands."""
        self._of_runs: dict[int, RunPool] = {}
        """The same, by `keys_read`."""
        self._secret, self._timeout_s = config.secret, limits.request_timeout_ms / 1e3
        self._cancel, self._wake = cancel, wake
        # A pool is rejected as a whole, so it is small beside the queue.
        commands_max = min(limits.batch_commands, limits.pending_commands // 64)
        self._size = min(commands_max, limits.batch_bytes // (2 * POOLED_BYTES_MAX))

    def join(self, command: Command, streams: Iterator[int]) -> Callable[[object], trio.lowlevel.Abort] | None:
        """Add a command of the current task, which is rescheduled with the outcome. Return its abort function.

        Return None if the command must go alone: by its keys, its size or its caller's deadline.
        """
        _, flags, key, payload = command[0]
        if len(command) > 1 or flags & WHOLE or len(key) + len(payload) > POOLED_BYTES_MAX:
            return None
        pool = self._of_tasks.get(flags)
        if pool is None or len(pool.commands) >= self._size:
            pool = self._of_tasks[flags] = self._open(partial(TaskPool, cancel=self._cancel), streams)
            self.lacks = 0  # tasks return together
        if trio.current_effective_deadline() <= pool.deadline_s:
            return None
        task = trio.lowlevel.current_task()
        pool.commands[task] = command
        return MethodType(pool.leave, task)

    def add(self, waiter: Waiter, run: bytes, streams: Iterator[int]) -> int:
        """Add a packed command and return the stream of its pool, or 0 if it goes alone: by its keys or its size."""
        if len(run) > POOLED_BYTES_MAX or not has_one_key(run):
            return 0
        reads = keys_read(run)
        pool = self._of_runs.get(reads)
        if pool is None or len(pool.commands) >= self._size:
            pool = self._of_runs[reads] = self._open(RunPool, streams)
        pool.commands.append(run)
        pool.waiters.append(waiter)
        self.lacks -= 1
        if not self.lacks:
            self._wake()
        return pool.stream

    def _open(self, make: Callable[[int, float], _Pool], streams: Iterator[int]) -> _Pool:
        pool = make(next(streams), trio.current_time() + self._timeout_s)
        self.waiting.append(pool)
        self._wake()
        return pool

    def take(self) -> list[SubmitSingly]:
        """Close the pools, and return their submissions."""
        waiting, self.waiting, self._of_tasks, self._of_runs = self.waiting, [], {}, {}
        return [pool.close(self._secret) for pool in waiting if pool.commands]
