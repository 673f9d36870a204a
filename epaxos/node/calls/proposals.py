"""Packs the commands that a task of the replica's own process proposes, and lets the task wait for their outcomes.

`Replica` uses this module for commands that do not go through a coalesced submission (`coalescer.py`).
"""

from collections.abc import Callable, Iterator, Sequence

import trio

from epaxos.command import Command
from epaxos.engine.sessions.session_table import Outcome
from epaxos.errors import Rejected, Unknown
from epaxos.node.config.limits import LimitsConfig
from epaxos.packing import pack_commands

Piece = tuple[bytes | Rejected, int]
"""Packed commands that fit one batch, and their count. For a command that fits no batch: its error, and 1."""


class Proposal:
    """The `Waiter` of one submission. It collects the outcomes, and wakes one task once all are known."""

    __slots__ = ("_failed", "left", "outcomes", "task")

    def __init__(self, count: int, failed: Callable[[Rejected | Unknown, int], None] = lambda *_: None) -> None:
        """`failed` is called with each error, and with the number of commands that get this error."""
        self._failed = failed
        self.outcomes: list[Outcome] = [b""] * count
        """The reply or the error of each command, in the order of submission."""
        self.left = count
        """The number of commands without an outcome."""
        self.task: trio.lowlevel.Task | None = None
        """The task that is suspended in `wait`, if any."""

    def reply(self, first: int, count: int, data: Outcome) -> None:
        self.outcomes[first] = data
        self.left -= 1
        if not self.left and self.task is not None:
            trio.lowlevel.reschedule(self.task)

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        self._failed(error, count)
        for number in range(first, first + count):
            self.reply(number, 1, error)

    async def wait(self) -> None:
        """Wait until every command has its outcome. An Event would cost several times as much."""
        if self.left:
            self.task = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(self._abort)
        else:
            await trio.lowlevel.checkpoint()

    def _abort(self, raise_cancel: object) -> trio.lowlevel.Abort:
        self.task = None
        return trio.lowlevel.Abort.SUCCEEDED


def pack_proposals(secret: bytes, commands: Sequence[Command], limits: LimitsConfig) -> Iterator[Piece]:
    """Pack commands into pieces that each fit one batch."""
    for at in range(0, len(commands), limits.batch_commands):
        some = commands[at : at + limits.batch_commands]
        packed: bytes | Rejected
        try:
            packed = pack_commands(secret, some)
        except Rejected as error:
            packed = error
        if isinstance(packed, bytes) and len(packed) > limits.batch_bytes:
            packed = Rejected(
                "too_large", f"{len(packed)} bytes; a batch holds limits.batch_bytes = {limits.batch_bytes}"
            )
        if len(some) == 1 or isinstance(packed, bytes):
            yield packed, len(some)
        else:
            yield from pack_proposals(secret, some[: len(some) // 2], limits)
            yield from pack_proposals(secret, some[len(some) // 2 :], limits)
