"""Reads the applied log and the newest snapshot of a running replica, for `log`, `position` and `snapshot`.

A reader asks for the current driver at each step, so it continues across a restart of the replica. It must not hold a
driver while it waits: that would keep the old incarnation's state in memory.
"""

import abc
import asyncio
import math
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from time import monotonic
from typing import Any, Final, NamedTuple, Self, cast

import trio

from epaxos.engine.apply.applied_log import SCC_BITS, LogEntry
from epaxos.engine.apply.log_position import Kind, Origin, Position, tag
from epaxos.engine.log.texts import TextReader, recent_text, text_of_checkpoint
from epaxos.engine.snapshot.repair import STEP_US
from epaxos.errors import LogTruncated, Refused, Rejected, Unknown
from epaxos.machines.in_force import ReleasedMachine
from epaxos.machines.spool import Room, Spool
from epaxos.node.calls.dispatcher import Dispatcher
from epaxos.node.calls.log_end import LogEnd
from epaxos.node.driver import Driver, Running
from epaxos.node.key_followers import KeyFollowers
from epaxos.runtime.bridge import Bridge
from epaxos.storage.damage import SpoiledRecord

SNAPSHOT_ATTEMPTS: Final = 5
"""The most attempts to read a snapshot. An attempt fails if a newer snapshot replaces the one being read."""
POSITION_ATTEMPTS: Final = 5
"""The most attempts to read the log to its end. An attempt fails if the fetch of a snapshot, or a repair, removes
entries from the log meanwhile."""
LIST_BYTES_MAX: Final = 32 << 20
"""The largest snapshot that is read into memory. A larger snapshot is copied to a temporary file."""
YIELD_S: Final = 0.001
"""The longest time for which a reader returns buffered entries without yielding to the event loop."""

_NO_END: Final = (
    "this replica has not found the end of the log in time. It lags, its disk hangs, or it reaches no quorum, which a "
    "read replica does through its source. See `epaxos status`, and try again"
)
_NO_CHECKPOINT: Final = (
    "this replica's state was reset, so it gives entries only after the next checkpoint. A voter takes that once it "
    "reaches a quorum. Try again, or read at another replica"
)


class _SnapshotFields(NamedTuple):
    checkpoint: int
    chunks: list[bytes]


class Snapshot(_SnapshotFields):
    """The state at a checkpoint. It can be used as the tuple `(checkpoint, chunks)`."""

    checkpoint: int
    """The number of the checkpoint. Before the first checkpoint it is 0, and the state is that of a new machine."""
    chunks: list[bytes]
    """The state, for `StateMachine.load`. A state above 32 MiB stays in a temporary file, and `chunks` is then an
    object with the methods of a list."""
    position: str
    """The snapshot's place in the log, as a text. Pass it to `log(after=…)` to get the entries after the snapshot, at
    any replica and for any key."""

    @classmethod
    def _make(cls, iterable: Iterable[Any]) -> Self:  # type: ignore[override]
        """Rebuild a snapshot from an older pickle, which stores the position as an attribute of the list of fields."""
        snapshot = cls(*iterable)
        vars(snapshot).update(getattr(iterable, "attributes", {}))
        return snapshot


def _placed(snapshot: Snapshot, driver: Driver) -> Snapshot:
    """Set the `position` of a snapshot that was taken from this driver, and return the snapshot."""
    cluster = origin_of(driver, None).cluster  # before the first checkpoint, a new cluster may have no id yet
    snapshot.position = text_of_checkpoint(cluster, snapshot.checkpoint) if snapshot.checkpoint else ""
    return snapshot


def origin_of(driver: Driver, key: bytes | None) -> Origin:
    """Return the `Origin` of this replica's positions: its cluster, and the key or, without a key, its disk."""
    cluster_id = driver.rollback_check.me.home
    return Origin(tag(cluster_id.encode()), tag(driver.disk_id.encode() if key is None else key))


def _doubts_all(driver: Driver) -> bool:
    """True after a reset, until a checkpoint gives readers a position to go on from (`History.doubted_before`)."""
    return driver.engine.snapshots.checkpoint < driver.engine.applied.history.doubted_before


async def _driver_of(running: Running) -> Driver:
    if (driver := await running()) is None:
        raise Rejected("closed", "the replica has shut down")
    return driver


async def _driver_in_time(dispatcher: Dispatcher) -> Driver:
    """Return the driver. Raises Rejected if the replica has ended, or has no driver in time.

    This is for `follow=False`. If such a loop simply ended, the program would believe that it had read all entries.
    """
    with trio.move_on_after(dispatcher.timeout_s):
        return await _driver_of(dispatcher.running)
    raise Rejected("busy", "the replica is loading a snapshot")


async def take_checkpoint(dispatcher: Dispatcher) -> Snapshot:
    """Take a checkpoint, and return it as an empty snapshot. This is for a replica that lacks its machine."""
    number = await dispatcher.checkpoint(awaits_snapshot=False)
    return _placed(Snapshot(number, []), await _driver_of(dispatcher.running))


async def take_snapshot(dispatcher: Dispatcher) -> Snapshot:
    """Have a new snapshot written, and return it.

    If `save` only looks like a stub, the replica stores no snapshot. That is a guess, so the caller still gets one.
    """
    try:
        await dispatcher.checkpoint()
    except Refused:
        driver = await _driver_of(dispatcher.running)
        if driver.hosted is None or (chunks := driver.hosted.doubted_chunks) is None:
            raise
        return _placed(Snapshot(driver.engine.snapshots.frozen, [*chunks]), driver)
    return await read_snapshot(dispatcher)


class _RepairWait:
    """Decides for how long a reader waits at a damaged record, before it raises StorageError.

    That error would end most programs, and with them the replica. But only a running replica can repair the damage, and
    a stopped one may refuse to start. After the repair, a reader of the log raises LogTruncated, with a position to go
    on from.
    """

    def __init__(self, timeout_s: float, *, follows: bool) -> None:
        self._timeout_s = timeout_s
        self._follows = follows
        self._key: bytes | None = None
        self._deadline_s = 0.0

    def goes_on(self, driver: Driver, error: SpoiledRecord) -> bool:
        """True if the reader should wait, and then read again.

        The reader waits up to `limits.request_timeout_ms`. If a new snapshot will repair the record, that time does not
        run while the snapshot is written, and a reader with `follow` waits as long as the repair lasts. No snapshot is
        expected if snapshots fail, or in an archive, whose repair only finds a checkpoint after the record.
        """
        engine = driver.engine
        now_s = trio.current_time()
        if error.key in engine.applied.history.damaged:
            return False
        snapshots = engine.snapshots
        expects_snapshot = not (snapshots.is_archive or snapshots.obstacle)
        is_patient = expects_snapshot and (self._follows or snapshots.is_writing)
        if self._key != error.key or (is_patient and driver.findings.is_repairing(error.key)):
            self._key = error.key
            self._deadline_s = now_s + self._timeout_s
        return now_s < self._deadline_s


async def read_snapshot(dispatcher: Dispatcher) -> Snapshot:
    """Return the newest snapshot on the disk. If it is damaged, wait until a repair has replaced it."""
    repair = _RepairWait(dispatcher.timeout_s, follows=False)
    while True:
        try:
            return await _read_snapshot(dispatcher.running)
        except SpoiledRecord as error:
            if not repair.goes_on(await _driver_of(dispatcher.running), error):
                raise
        await trio.sleep(STEP_US / 1e6)


async def _read_snapshot(running: Running) -> Snapshot:
    """Read the newest snapshot, yielding to other tasks between chunks. Raises SpoiledRecord."""
    for _ in range(SNAPSHOT_ATTEMPTS):
        driver = await _driver_of(running)
        snapshots = driver.engine.snapshots
        manifest = snapshots.newest
        if manifest is None:
            return _placed(Snapshot(0, []), driver)
        room = Room(snapshots.untouched_bytes, driver.memory.can_hold)
        chunks = [] if manifest.size_bytes <= LIST_BYTES_MAX else cast(list[bytes], Spool(driver.scratch, room))
        with driver.findings.reading_records():
            for chunk in islice(snapshots.chunks(), 1, None):  # the first chunk is the session table
                chunks.append(chunk)
                await trio.lowlevel.checkpoint()
                if driver.is_closed or snapshots.newest != manifest:
                    break
            else:
                return _placed(Snapshot(manifest.number, chunks), driver)
    raise Rejected("busy", "snapshots are replaced faster than they can be read: raise limits.checkpoint_bytes")


class ReadingTurns:
    """The queues in which the readers of one replica wait to read a page.

    Trio schedules in rounds: it runs every ready task once before it runs any task again. Without a queue, 300 readers
    would read 300 pages between two turns of the engine. A task gets a lock only in the scheduler's next round, so each
    lock lets one reader pass in a round.
    """

    def __init__(self) -> None:
        self.usual = trio.Lock()
        self.overdue = trio.Lock()
        """The queue for polls that timed out while they waited in `usual`.

        Each still reads one page. Otherwise `poll(0)` would never return an entry.
        """
        self.followers = KeyFollowers()


class Page:
    """The entries that were read last, with the positions before and after them."""

    def __init__(self, entries: list[LogEntry], before: str, after: str) -> None:
        self._entries = entries
        self._before = before
        self.after = after
        self.ready = deque(entries)
        """The entries of the page that the consumer has not taken yet."""

    @property
    def position(self) -> str:
        """The position after the entries that are taken."""
        if not (left := len(self.ready)):
            return self.after
        if left == len(self._entries):
            return self._before
        return self._entries[-left - 1].position


class LogReader(abc.ABC):
    """The entries of the log, made by `log`. Several tasks may share it, and each entry goes to one of them.

    It is a class rather than a generator, so a caller may leave its loop without closing anything.
    """

    def __init__(self, after: str, *, follow: bool) -> None:
        self._follows = follow
        self._is_over = False
        """True once a reader without `follow` has read up to its end."""
        self._yield_s = 0.0
        """The time at which the reader must next yield to other trio tasks."""
        self._page = Page([], after, after)
        """The current page. Other threads take its entries and read its position, so it is replaced as a whole."""

    @property
    def position(self) -> str:
        """The position to pass to `log(after=…)`, to get the entries that this reader has not returned yet.

        With a key, it advances even while that key gets no entries.
        """
        return self._page.position

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> LogEntry:
        await self._pause()
        if not self._page.ready:
            await self._fill()
        if (entry := self._next()) is None:
            raise StopAsyncIteration
        return entry

    async def poll(self, timeout_s: float) -> LogEntry | None:
        """Return the next entry, or None if none comes in this time. Raises Rejected once the replica has ended.

        Without `follow`, it returns None at once at the end.
        """
        await self._pause()
        if not self._page.ready:
            await self._fill_within(timeout_s)
        return self._next()

    async def _pause(self) -> None:
        """Yield to other tasks if that is due. Otherwise only check for cancellation, which costs a tenth as much."""
        if self._page.ready and trio.current_time() < self._yield_s:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await trio.lowlevel.checkpoint()
            self._yield_s = trio.current_time() + YIELD_S

    def _next(self) -> LogEntry | None:
        """Take the next buffered entry, if there is one. Another thread may call this."""
        try:
            return self._page.ready.popleft()
        except IndexError:
            return None

    @property
    def _is_spent(self) -> bool:
        """True once a reader without `follow` has returned its last entry."""
        return self._is_over and not self._page.ready

    @abc.abstractmethod
    async def _fill(self) -> bool:
        """Return True once an entry has been read, or False if no more will come."""

    @abc.abstractmethod
    async def _fill_within(self, timeout_s: float) -> bool:
        """As `_fill`, but return False after this time too. Raises Rejected if the replica has ended."""


class LocalReader(LogReader):
    """Reads the log of a replica in this process."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        turns: ReadingTurns,
        reader: TextReader,
        key: bytes | None,
        *,
        follow: bool,
        refused: bool = False,
    ) -> None:
        super().__init__(reader.position, follow=follow)
        self._dispatcher = dispatcher
        self._turns = turns
        self._reader = reader
        self._key = key
        self._gives_refused = refused
        self._end: LogEnd | None = None
        """The search for the end of the cluster's log, or None.

        Without `follow`, the reader stops at that end. With `follow`, the reader searches only if its starting position
        is ahead of this replica. If the position is beyond the cluster's end too, it belongs to another log.
        """
        self._timeouts = 0
        """The number of searches for the end that have timed out. A timeout fails all tasks that wait for that
        search."""
        self._repair = _RepairWait(dispatcher.timeout_s, follows=follow)
        self._is_misplaced = False
        """True if the starting position belongs to another log. It stays True even if this log grows past that
        position."""

    async def _fill(self) -> bool:
        timeouts = self._timeouts
        while not (self._page.ready or self._is_over):
            async with self._turns.usual:
                pass
            if not await self._step(timeouts):
                return False
        return not self._is_over

    async def _fill_within(self, timeout_s: float) -> bool:
        deadline_s = trio.current_time() + timeout_s
        has_read = False
        is_running = True
        timeouts = self._timeouts
        while is_running and not (self._page.ready or self._is_over):
            with trio.move_on_at(deadline_s) as waiting:
                async with self._turns.usual:
                    has_read = True
                is_running = await self._step(timeouts)
            if waiting.cancelled_caught and not has_read:
                async with self._turns.overdue:
                    pass
                with trio.move_on_at(deadline_s):
                    is_running = await self._step(timeouts)
            if is_running and waiting.cancelled_caught:
                return False
        if not is_running:
            raise Rejected("closed", "the replica has shut down")
        return not self._is_over

    async def _step(self, timeouts: int) -> bool:
        """Read a page, or wait for the log to grow. Return False if the replica has ended."""
        if self._timeouts > timeouts:
            raise Rejected("no_quorum", _NO_END)
        running = self._dispatcher.running() if self._follows else _driver_in_time(self._dispatcher)
        if (driver := await running) is None:
            return False
        if _doubts_all(driver):
            del driver  # a restart must be able to free its state
            await self._await_trust()
            return True
        try:
            if self._page.ready or self._is_over or self._read_page(driver) or self._is_over:
                return True
        except SpoiledRecord as error:
            if not self._repair.goes_on(driver, error):
                raise
            await trio.sleep(STEP_US / 1e6)
            return True
        if self._end is None and self._key is not None and (cursor := self._reader.cursor) is not None:
            incarnation = driver.incarnation
            del driver  # a restart must be able to free its state
            await self._turns.followers.wait(self._dispatcher, self._key, incarnation, cursor)
            return True
        lot = driver.readers if self._end is None else driver.next_change
        wake_s = math.inf if self._end is None else self._end.wake_s(driver.now_us())
        if wake_s is None:
            self._end = None  # the next step searches again
            if self._follows:
                return True
            self._timeouts += 1
            raise Rejected("no_quorum", _NO_END)
        del driver  # a restart must be able to free its state
        with trio.move_on_at(wake_s):
            await lot.park()
        return True

    async def _await_trust(self) -> None:
        """After a reset, wait for the next checkpoint. Without `follow`, raise Rejected if none comes in time."""
        with trio.move_on_after(self._dispatcher.timeout_s) as waiting:
            while (driver := await self._dispatcher.running()) is not None and _doubts_all(driver):
                del driver
                await trio.sleep(STEP_US / 1e6)
        if waiting.cancelled_caught and not self._follows:
            raise Rejected("no_quorum", _NO_CHECKPOINT)

    def _read_page(self, driver: Driver) -> bool:
        """Read the next page, once all entries of the last one are taken. Return False if the reader has to wait."""
        applied = driver.engine.applied
        reader = self._reader
        origin = origin_of(driver, self._key)
        if self._is_misplaced:
            raise reader.refusal(origin)
        if self._end is not None and self._end.incarnation != driver.incarnation:
            self._end = None  # search again: a restart or a fetch may have given the commands other cursors
        if self._end is None and not self._follows:
            self._end = LogEnd(self._dispatcher, driver, self._key)
        end = None if self._end is None else self._end.look(driver)
        with driver.findings.reading_records():
            found = reader.take(applied.history, origin)
        entries = [each for each in found or () if self._gives_refused or not each.refused]
        if isinstance(driver.machine, ReleasedMachine):
            entries = [each for each in entries if not driver.machine.is_switch(each.payload)]
        if driver.engine.snapshots.has_results:
            for entry in entries:
                if entry.reply is None and not entry.refused:
                    entry._lacks_result = True
        self._page = Page(entries, self._page.after, reader.position)
        is_at_end = end is not None and (reader.cursor is None or reader.cursor >> SCC_BITS >= end >> SCC_BITS)
        if reader.is_in_log:
            self._is_over = is_at_end and not self._follows
            if self._follows:
                self._end = None
        elif is_at_end and self._end is not None and self._end.key is None:
            self._is_misplaced = True
            raise reader.refusal(origin)
        elif is_at_end or (found is None and self._end is None):
            # The position is ahead of this replica, but it may come from a replica that lags less. To tell, search for
            # the end of all keys. The end of one key would not do, since it need not include a checkpoint.
            self._end = LogEnd(self._dispatcher, driver, None)
            return True
        return found is not None


async def last_position(dispatcher: Dispatcher, turns: ReadingTurns, key: bytes | None) -> str:
    """Return a position, as a text, that is after every entry that any replica has acknowledged. Raises Rejected."""
    for _ in range(POSITION_ATTEMPTS):
        start = _recent_text(await _driver_in_time(dispatcher), key)
        entries = LocalReader(dispatcher, turns, TextReader(start, key), key, follow=False)
        with suppress(LogTruncated):
            while await entries._fill():
                entries._page.ready.clear()
            return entries._page.after
    raise Rejected("busy", "this replica loses entries faster than it can read them: see `epaxos status`")


def executed_position(driver: Driver) -> str:
    """Return the position after every command executed here. It may not be durable, so never give it to a program."""
    if not driver.rollback_check.me.home:
        return ""  # a new cluster has no id yet, and has executed nothing
    engine = driver.engine
    return Position(Kind.ALL_KEYS, *origin_of(driver, None), engine.snapshots.checkpoint, engine.applied.cursor).text


def _recent_text(driver: Driver, key: bytes | None) -> str:
    if not driver.rollback_check.me.home:
        return ""  # as in `executed_position`: a position without the cluster's id would be refused later
    engine = driver.engine
    origin = origin_of(driver, key)
    with driver.findings.reading_records():
        return recent_text(engine.applied.history, origin, engine.snapshots.checkpoint, has_key=key is not None)


class SyncLogReader:
    """A `LogReader` whose methods block, made by `SyncReplica.log`. Under asyncio, the same class is awaited.

    Many entries cross from the replica's thread at once. They are buffered in the reader, so a consumer that stops
    waiting loses nothing. Another thread or task may take them first, so each method waits again until it has an entry.
    """

    def __init__(self, reader: LogReader, bridge: Bridge[Any], *, is_awaited: bool) -> None:
        self._reader = reader
        self._bridge = bridge
        self._is_awaited = is_awaited
        self._yield_s = 0.0
        """The `monotonic` time at which the reader must next yield to other asyncio tasks."""

    @property
    def position(self) -> str:
        """As `LogReader.position`."""
        return self._reader.position

    def __iter__(self) -> Self:
        return self

    def __aiter__(self) -> Self:
        return self

    def __next__(self) -> LogEntry:
        goes_on = not self._reader._is_over
        while (entry := self._reader._next()) is None:
            if not goes_on:
                raise StopIteration
            goes_on = False
            with self._unless_ended():
                goes_on = self._bridge.block(self._reader._fill)
        return entry

    async def __anext__(self) -> LogEntry:
        if monotonic() >= self._yield_s:
            await self._yield()
        goes_on = not self._reader._is_over
        while (entry := self._reader._next()) is None:
            if not goes_on:
                raise StopAsyncIteration
            goes_on = False
            with self._unless_ended():
                goes_on = await self._bridge.wait(self._reader._fill)
        return entry

    def poll(self, timeout_s: float) -> LogEntry | None:
        """As `LogReader.poll`."""
        if self._is_awaited:
            return cast(LogEntry, self._poll(timeout_s))
        deadline_s = monotonic() + timeout_s
        goes_on = True
        while (entry := self._reader._next()) is None and goes_on:
            with _never_unknown():
                goes_on = self._bridge.block(self._reader._fill_within, deadline_s - monotonic())
        return entry

    async def _poll(self, timeout_s: float) -> LogEntry | None:
        if monotonic() >= self._yield_s:
            await self._yield()
        deadline_s = monotonic() + timeout_s
        goes_on = True
        while (entry := self._reader._next()) is None and goes_on:
            with _never_unknown():
                goes_on = await self._bridge.wait(self._reader._fill_within, deadline_s - monotonic())
        return entry

    async def _yield(self) -> None:
        """Let the other tasks run. Call this before an entry is taken: a cancellation here would lose that entry."""
        await asyncio.sleep(0)
        self._yield_s = monotonic() + YIELD_S

    @contextmanager
    def _unless_ended(self) -> Iterator[None]:
        """Swallow the error of a replica that has ended, so that a loop with `follow` just stops.

        Without `follow`, the error is raised. It is also raised in a forked child process, since the replica still runs
        in the parent, where the child cannot reach it.
        """
        try:
            with _never_unknown():
                yield
        except Rejected as error:
            if self._bridge.is_forked or not (error.reason == "closed" and self._reader._follows):
                raise


@contextmanager
def _never_unknown() -> Iterator[None]:
    """Raise Rejected for a read that the end of the replica's thread has interrupted, since a read has no effect."""
    try:
        yield
    except Unknown:
        raise Rejected("closed", "the replica has shut down") from None
