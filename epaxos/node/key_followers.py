"""Wakes the readers of `log(key=…)` when their key gets an entry. One task reads the log on behalf of all."""

from collections.abc import Iterable

import trio

from epaxos.command import HEADER
from epaxos.errors import LogTruncated, StorageError
from epaxos.node.calls.dispatcher import Dispatcher
from epaxos.node.driver import Driver
from epaxos.packing import unpack_commands


class KeyFollowers:
    """The readers that follow one key each, and wait at the end of this replica's log.

    The follower that holds the lock reads and indexes each new page, and wakes the followers of the keys in it. At a
    checkpoint it wakes every follower, or the position of a quiet key would fall behind and be compacted. It also wakes
    every follower after a restart or an error, which they handle themselves.
    """

    def __init__(self) -> None:
        self._lock = trio.Lock()
        self._waiting: dict[bytes, set[trio.CancelScope]] = {}
        self._incarnation = 0
        self._cursor = 0
        """Up to this cursor, the log has no entry for a waiting follower."""

    async def wait(self, dispatcher: Dispatcher, key: bytes, incarnation: int, cursor: int) -> None:
        """Return once the log may have a new entry for `key`. The caller has just read the log to its end, `cursor`."""
        if not self._waiting:
            self._incarnation = incarnation
            self._cursor = cursor
        with trio.CancelScope() as scope:
            self._waiting.setdefault(key, set()).add(scope)
            try:
                async with self._lock:
                    while True:
                        if (lot := self._look(await dispatcher.running())) is None:
                            await trio.lowlevel.checkpoint()
                        else:
                            await lot.park()
            finally:
                scopes = self._waiting.get(key, set())
                scopes.discard(scope)
                if not scopes:
                    self._waiting.pop(key, None)

    def _look(self, driver: Driver | None) -> trio.lowlevel.ParkingLot | None:
        """Read a page, and wake the followers of its keys. At the end of the log, return the lot to wait in."""
        if driver is None or driver.incarnation != self._incarnation:
            self._wake(self._waiting)
            return None
        history = driver.engine.applied.history
        before = self._cursor
        try:
            batches, self._cursor = history.read_indexing(before)
            has_checkpoint = history.checkpoint_at(self._cursor) != history.checkpoint_at(before)
        except LogTruncated, StorageError:
            self._wake(self._waiting)
            return None
        commands = (command for logged in batches for command in unpack_commands(logged.batch.data, HEADER.size))
        self._wake(self._waiting if has_checkpoint else (each.key for command in commands for each in command))
        return driver.readers if self._cursor == before else None

    def _wake(self, keys: Iterable[bytes]) -> None:
        for key in self._waiting.keys() & keys:
            for scope in self._waiting.pop(key):
                scope.cancel()
