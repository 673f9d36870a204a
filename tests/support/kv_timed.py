"""Batches of the key-value machine that carry a time."""

from typing import Any

from epaxos.command import READ, Batch, Command
from epaxos.ids import BatchNumber
from epaxos.packing import pack_commands
from tests.support.kv import SECRET, command

T = 1_800_000_000_000
"""A time in milliseconds since 1970, with whole seconds."""


def as_write(read: Command) -> Command:
    return tuple(entry._replace(flags=entry.flags & ~READ) for entry in read)


def batch(time_ms: int, *commands: Command) -> Batch:
    return Batch.of(BatchNumber(0, 1, 1), pack_commands(SECRET, commands), time_ms=time_ms)


def ask(kv: Any, time_ms: int, *asked: str | Command) -> list[bytes]:
    """The reply to each command, applied as one batch of this time."""
    commands = [command(each) if isinstance(each, str) else each for each in asked]
    replies: list[bytes] = kv.apply_batch(batch(time_ms, *commands), [1] * len(commands))
    return replies
