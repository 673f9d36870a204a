"""`project`: the updates that keep a copy of an object's state exact, through failovers, restores and lost entries.

Replicas have the same entries between two checkpoints, in other orders. So after a failover the iterator reads them
again from the checkpoint, and drops those that it has given. It gives no position until it has met them all, since a
restart from there would repeat the rest. If it began after the checkpoint, it does not know them, and gives the state.
"""

import logging
from contextlib import suppress
from typing import Any, Final, Self, cast

from epaxos.engine.apply.applied_log import LogEntry
from epaxos.engine.apply.log_position import Kind, Position
from epaxos.errors import LogTruncated, Rejected, Unknown
from epaxos.node.consumer import Snapshot
from epaxos.objects.changes import Call, calls_of
from epaxos.objects.proxy import AsyncHandle, Proxy, binding_of
from epaxos.objects.replicated import Replicated
from epaxos.objects.service.manner import blocking, manner_of, settled
from epaxos.objects.state import state_of

CALLS_MAX: Final = 1000
"""An update takes no further entry once it has this many calls."""
PAUSE_S: Final = 1.0
"""The longest wait for an entry before a look at the handle's block, and the pause during an outage."""
_LOG: Final = logging.getLogger("epaxos.project")

type Update[T] = tuple[T | None, list[Call], str]


def project[T: Replicated](handle: T | AsyncHandle[T], *, after: str) -> Updates[T]:
    """Iterate over `(state, calls, position)`, with `for` or `async for`, until the block of the handle ends.

    Store each in one transaction, and you have each call once. `state` is None, or a local instance that replaces all
    that you have had, and then there are no `calls`. Otherwise they are the next ones, as from `follow`, but none has
    the error Unknown. `after` is the stored `position`, or `""` to begin with the state.

    Outages are waited out, and logged to `epaxos.project`. Raises MachineError as `state_of` does.
    """
    if not isinstance(after, str):
        raise TypeError(f'after is the stored position, or "" to begin with the state, not {after!r}')
    return Updates(handle, after)


class Updates[T: Replicated]:
    """The iterator of `project`, for one thread or task. A wait that is cancelled loses nothing."""

    def __init__(self, handle: Replicated | Proxy, after: str) -> None:
        self._handle = handle
        self._binding = binding_of(handle)
        self._passed: Position | None = None
        """The last state, or a later call that is not known. A snapshot up to there would lead to the same gap."""
        self._begin(after)
        self._needs_state = not after or "." in after  # `follow` may stop within an entry

    def _begin(self, after: str) -> None:
        start = _position_of(after)
        self._given = after
        """The position of the last update."""
        self._start = after
        self._entries: Any = None
        """The reader of the log after `_start`, once it is needed."""
        self._calls: list[Call] = []
        self._checkpoint = start.checkpoint if start.kind is Kind.CHECKPOINT else None
        """All entries before this checkpoint are given, or in `_calls`.

        It is None until an entry tells it, since after damage a position names an earlier checkpoint than it follows.
        """
        self._had = set[str]() if start.kind is Kind.CHECKPOINT else None
        """The ids of such entries after `_checkpoint`, or None if they are not known."""
        self._repeats = set[str]()
        """Those of `_had` that the reader has yet to meet."""

    def __iter__(self) -> Self:
        if isinstance(self._handle, AsyncHandle):
            raise TypeError("the calls of this handle are awaited, so iterate with `async for`")
        return self

    def __aiter__(self) -> Self:
        if not isinstance(self._handle, AsyncHandle):
            raise TypeError("the calls of this handle block, so iterate with `for`")
        return self

    def __next__(self) -> Update[T]:
        if (update := blocking(iter(self)._next())) is None:
            raise StopIteration
        return update

    async def __anext__(self) -> Update[T]:
        if (update := await aiter(self)._next()) is None:
            raise StopAsyncIteration
        return update

    async def _next(self) -> Update[T] | None:
        while self._binding.is_open():
            try:
                if update := await (self._state() if self._needs_state else self._read()):
                    return update
            except LogTruncated as error:
                self._move(error)
            except (Rejected, Unknown) as error:
                if self._binding.is_open():
                    _LOG.warning("the projection waits: %s", error)
                    await settled(manner_of(self._handle).sleep(PAUSE_S))
        return None

    async def _state(self) -> Update[T]:
        snapshot = await self._snapshot()
        state: Any = state_of(self._binding.make, snapshot.chunks)
        self._begin(snapshot.position)
        self._passed = _position_of(snapshot.position)
        self._needs_state = False
        return state, [], snapshot.position

    async def _snapshot(self) -> Snapshot:
        """Return a fresh snapshot if the replica can take one. A read replica cannot, so its last one must do."""
        with suppress(Rejected):
            return cast(Snapshot, await settled(self._binding.replica.snapshot(fresh=True)))
        snapshot = cast(Snapshot, await settled(self._binding.replica.snapshot()))
        if not self._leads_further(_position_of(snapshot.position)):
            raise Rejected("busy", "it needs the next snapshot, which only a voter with a quorum can ask for")
        return snapshot

    def _leads_further(self, snapshot: Position) -> bool:
        passed = self._passed
        if not snapshot.checkpoint:
            return passed is None and not self._given
        return passed is None or passed.cluster != snapshot.cluster or passed.checkpoint < snapshot.checkpoint

    async def _read(self) -> Update[T] | None:
        if self._entries is None:
            self._entries = self._binding.replica.log(self._start)
        entry = await settled(self._entries.poll(0 if self._calls and not self._repeats else PAUSE_S))
        if entry is not None:
            self._add(entry)
        if self._needs_state or self._repeats or (entry is not None and len(self._calls) < CALLS_MAX):
            return None
        # A position comes even without calls, or `caught_up` would wait for one of a replica that has failed.
        position = self._entries.position
        if not self._calls and position == self._given:
            return None
        calls = self._calls
        self._calls = []
        self._given = position
        return None, calls, position

    def _add(self, entry: LogEntry) -> None:
        if self._checkpoint is None:
            self._checkpoint = entry.checkpoint
        self._pass(entry.checkpoint)
        if entry.checkpoint < self._checkpoint or entry.id in self._repeats:
            self._repeats.discard(entry.id)
            return
        if self._had is not None:
            self._had.add(entry.id)
        calls = calls_of(self._binding.make, entry)
        self._calls += calls
        if unknown := [call.error for call in calls if isinstance(call.error, Unknown)]:
            self._needs_state = True  # only the state has the effect of that call
            self._passed = _position_of(entry.position)
            raise unknown[0]  # for the log, and for a pause between snapshots

    def _pass(self, checkpoint: int) -> None:
        if self._checkpoint is not None and checkpoint > self._checkpoint:
            self._checkpoint = checkpoint
            self._had = set()
            self._repeats = set()

    def _move(self, error: LogTruncated) -> None:
        """Go on where the log can, if the repeats from there are known."""
        if error.only_repeats:
            self._pass(Position.parse(error.first).checkpoint)
        if not error.only_repeats or self._had is None:
            self._needs_state = True
            return
        self._repeats = set(self._had)
        self._start = error.first
        self._entries = None


def _position_of(text: str) -> Position:
    return Position.parse(text.partition(".")[0]) if text else Position(Kind.CHECKPOINT, 0)
