"""Reading the log and the newest snapshot of a running replica, for consumers."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import trio

from epaxos.engine.apply.applied_log import LogEntry
from epaxos.errors import LogTruncated, Rejected
from epaxos.shell.driver import Driver

LOG_CHUNK: Final = 256
"""Entries of the log that are read at once."""
SNAPSHOT_ATTEMPTS: Final = 5
"""How often a snapshot is read again because a newer one has replaced it."""

Running = Callable[[], Awaitable[Driver | None]]
"""Returns the driver of the running incarnation, after a restart if need be, or None if the replica has ended."""


class Snapshot(NamedTuple):
    """The state at a checkpoint. `log(checkpoint=snapshot.checkpoint)` continues from it, at any replica."""

    checkpoint: int
    """The number of the checkpoint. It is 0 before the first one, and the state is that of a new machine."""
    chunks: list[bytes]
    """The state, for `StateMachine.load`."""


async def read_snapshot(running: Running) -> Snapshot:
    """Return the newest snapshot on the disk. Commands go on while it is read."""
    for _ in range(SNAPSHOT_ATTEMPTS):
        driver = await running()
        if driver is None:
            raise Rejected("closed", "the replica has shut down")
        snapshots = driver.engine.checkpoints.snapshots
        head = snapshots.head
        if head is None:
            return Snapshot(0, [])
        chunks = []
        for chunk in snapshots.load():
            chunks.append(chunk)
            await trio.lowlevel.checkpoint()
            if driver.is_closed or snapshots.head != head:
                break
        else:
            return Snapshot(head.number, chunks[1:])  # the first one is the session table
    raise Rejected("busy", "snapshots are replaced faster than they can be read: raise limits.checkpoint_bytes")


class LogReader:
    """An iterator rather than a generator: a loop over it may be left without anything to close."""

    def __init__(self, running: Running, after: int, checkpoint: int | None, *, is_foreign: bool = False) -> None:
        if checkpoint is not None and (after or not isinstance(checkpoint, int) or checkpoint < 0):
            raise ValueError("give either a cursor or the number of a checkpoint, which is 0 or more")
        self._running = running
        self._given = after
        self._is_foreign = is_foreign and after > 0
        self._checkpoint = checkpoint or 0
        self._after = None if checkpoint else after
        """None until the checkpoint has executed here."""
        self._ready: deque[LogEntry] = deque()

    def __aiter__(self) -> LogReader:
        return self

    async def __anext__(self) -> LogEntry:
        await trio.lowlevel.checkpoint()
        if not self._ready:
            self._ready.extend(await self.take())
        if not self._ready:
            raise StopAsyncIteration
        return self._ready.popleft()

    async def take(self) -> list[LogEntry]:
        """Return the next entries as soon as there are any, or none when the replica has ended."""
        while driver := await self._running():
            if self._is_foreign or (
                not driver.rollback_check.me.is_founder and self._given > driver.engine.applier.cursor
            ):
                raise LogTruncated(self._given, driver.engine.applier.executed.gone.cursor, is_foreign=True)
            if self._after is None:
                self._after = driver.engine.applier.executed.cursor_of(
                    self._checkpoint, driver.engine.checkpoints.positions
                )
            found = [] if self._after is None else driver.engine.entries(self._after, LOG_CHUNK)
            if not found:
                readers = driver.readers
                del driver  # a restart must be able to free its state
                await readers.park()
                continue
            self._after = found[-1].cursor
            if entries := [entry for entry in found if entry.id]:
                return entries
            await trio.lowlevel.checkpoint()
        return []
