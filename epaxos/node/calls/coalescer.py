"""Coalesces single commands of many clients into one submission, which costs the engine as much as one command.

A *coalesced submission* holds such commands from their arrival until the next turn. `Replica` adds commands to the
driver's `Coalescer`, and the driver takes all submissions at the start of a turn.

The commands of a submission share one `connection_id`, and the engine keeps the order within a connection. So the
commands of a submission are either all writes or all reads, each of one key. Then no command waits for a command on
another key. For the same reason, all keys in a submission have the same leaseholders. A write waits for the
leaseholders of its key, and a local read waits for the earlier commands of its connection. Commands without a key share
a submission only with each other, since they conflict anyway. The stamp of a session does not count as a key, unless
the session is FIFO.
"""

from collections.abc import Callable, Iterator
from copy import copy
from types import MethodType
from typing import Final

import trio
from outcome import Value

from epaxos.command import READ, SESSION_OP, Command, has_one_key
from epaxos.engine.sessions.session_table import Outcome
from epaxos.engine.submission import SubmitCoalesced, Waiter
from epaxos.errors import Rejected, Unknown
from epaxos.node.config import Config
from epaxos.packing import keys_read, merge_packed, pack_commands
from epaxos.runtime.clock import now_us

COALESCED_BYTES_MAX: Final = 1024
"""The size of the largest command that may join a submission, including its key."""

Canceller = Callable[[Waiter, int | None], None]
"""A function that withdraws commands. It takes the fields of `submission.Cancel`."""


class CoalescedTasks:
    """A coalesced submission of commands from trio tasks in this process.

    It is the `Waiter` of those commands, and wakes each task with its outcome.
    """

    def __init__(self, connection_id: int, cancel: Canceller) -> None:
        self.connection_id = connection_id
        """The connection id of the submission."""
        self.commands: dict[trio.lowlevel.Task, Command] = {}
        """The command of each task that still waits for its outcome."""
        self._cancel = cancel
        self._tasks: list[trio.lowlevel.Task] = []
        """The tasks in the order of their submitted commands. Empty until `close`."""

    def leave(self, task: trio.lowlevel.Task, raise_cancel: object) -> trio.lowlevel.Abort:
        """Remove a cancelled task from the submission, and withdraw its command."""
        del self.commands[task]
        if self._tasks:
            self._cancel(self, self._tasks.index(task) if self.commands else None)
        return trio.lowlevel.Abort.SUCCEEDED

    def close(self, secret: bytes) -> tuple[bytes, int]:
        """Return the packed commands and their number. The submission must not be empty."""
        self._tasks = list(self.commands)
        return pack_commands(secret, self.commands.values()), len(self._tasks)

    def reply(self, first: int, count: int, data: Outcome) -> None:
        task = self._tasks[first]
        if self.commands.pop(task, None):
            trio.lowlevel.reschedule(task, Value(data))

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        for number in range(first, first + count):
            self.reply(number, 1, copy(error))  # each task needs an exception object of its own to raise


class CoalescedRequests:
    """A coalesced submission of packed commands from client connections, and the `Waiter` of those commands.

    A client that disconnects does not cancel its command.
    """

    def __init__(self, connection_id: int) -> None:
        self.connection_id = connection_id
        self.commands: list[bytes] = []
        self.waiters: list[Waiter] = []

    def close(self, secret: bytes) -> tuple[bytes, int]:
        """As `CoalescedTasks.close`."""
        packed = merge_packed(self.commands)
        self.commands = []
        return packed, len(self.waiters)

    def reply(self, first: int, count: int, data: bytes) -> None:
        self.waiters[first].reply(0, 1, data)

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        for waiter in self.waiters[first : first + count]:
            waiter.fail(0, 1, error)


class Coalescer:
    """Collects single commands into submissions until the next turn takes them."""

    def __init__(self, config: Config, cancel: Canceller, wake: Callable[[], None]) -> None:
        limits = config.limits
        self.waiting: list[tuple[CoalescedTasks | CoalescedRequests, int]] = []
        """The submissions for the next turn, each with the monotonic time of its first command, in microseconds."""
        self.awaited_commands = 0
        """How many more commands must arrive before the driver is woken. See `Turn.awaited_commands`."""
        self._of_tasks: dict[tuple[int, int], CoalescedTasks] = {}
        """The open submissions of tasks, by the flags and the leaseholders of their commands."""
        self._of_requests: dict[tuple[int, int], CoalescedRequests] = {}
        """The open submissions of packed commands, by `keys_read` and the leaseholders of their commands."""
        self._secret = config.secret
        self._timeout_us = limits.request_timeout_ms * 1_000
        self._cancel = cancel
        self._wake = wake
        # A full queue rejects a submission as a whole, so one submission may take only a small part of the queue.
        commands_max = min(limits.batch_commands, limits.pending_commands // 64)
        self._size = min(commands_max, limits.batch_bytes // (2 * COALESCED_BYTES_MAX))

    def join(
        self, command: Command, connection_ids: Iterator[int], holders: int = 0
    ) -> Callable[[object], trio.lowlevel.Abort] | None:
        """Add the current task's command. Return the function that trio calls if the task is cancelled while it waits.

        The task is later rescheduled with the outcome. Return None if the command is too large, names several keys or
        is of a FIFO session. The caller then submits it alone.
        """
        _, flags, key, payload = command[0]
        has_more_keys = len(command) > 1 and (command[1].op, command[1].flags) != (SESSION_OP, READ)
        if has_more_keys or len(key) + len(payload) > COALESCED_BYTES_MAX:
            return None
        coalesced = self._of_tasks.get(kind := (flags, holders))
        if coalesced is None or len(coalesced.commands) >= self._size:
            coalesced = self._of_tasks[kind] = self._open(CoalescedTasks(next(connection_ids), self._cancel))
            # Wake the driver without waiting for more commands: tasks are resumed together, so they submit together.
            self.awaited_commands = 0
        task = trio.lowlevel.current_task()
        coalesced.commands[task] = command
        return MethodType(coalesced.leave, task)

    def add(self, waiter: Waiter, packed: bytes, connection_ids: Iterator[int], holders: int = 0) -> int:
        """Add one packed command to a submission, and return the submission's connection id.

        Return 0 if the command is too large or does not name exactly one key. The caller then submits it alone.
        """
        if len(packed) > COALESCED_BYTES_MAX or not has_one_key(packed):
            return 0
        coalesced = self._of_requests.get(kind := (keys_read(packed), holders))
        if coalesced is None or len(coalesced.commands) >= self._size:
            coalesced = self._of_requests[kind] = self._open(CoalescedRequests(next(connection_ids)))
        coalesced.commands.append(packed)
        coalesced.waiters.append(waiter)
        # A read under a lease may be answered at once, so it does not wait for further commands to arrive.
        is_leased_read = all(kind)
        self.awaited_commands = 0 if is_leased_read else self.awaited_commands - 1
        if not self.awaited_commands:
            self._wake()
        return coalesced.connection_id

    def _open[Coalesced: (CoalescedTasks, CoalescedRequests)](self, coalesced: Coalesced) -> Coalesced:
        self.waiting.append((coalesced, now_us()))
        self._wake()
        return coalesced

    def take(self, turn_us: int) -> list[SubmitCoalesced]:
        """Close all submissions, and return them as inputs for the turn that begins at `turn_us`."""
        waiting = self.waiting
        self.waiting = []
        self._of_tasks = {}
        self._of_requests = {}
        # The deadline counts from this turn. If it counted from a submission's first command, a freeze of the process
        # could expire the later commands too.
        deadline_us = turn_us + self._timeout_us
        return [
            SubmitCoalesced(
                coalesced,
                coalesced.connection_id,
                *coalesced.close(self._secret),
                deadline_us,
                waited_us=turn_us - at_us,
            )
            for coalesced, at_us in waiting
            if coalesced.commands
        ]
