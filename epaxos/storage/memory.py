"""A disk in memory that forgets what was not synced: the simulator's, and the tests'.

It runs the two stages of a real one (`stages.py`): a table, and a log of bytes that is small enough to be written over
again and again. Nothing becomes durable before `sync` says so, and reads show durable records only. A power cut keeps
any prefix of the groups that were waiting, chosen by the caller; of the others it leaves pieces in the log. It may hit
a commit of the table before or after it counts. No randomness is drawn and no time is known, so a seed that chooses
`sync`s and `crash`es replays.

The table gives back what it was given, so it keeps no checksum: a record fails it when `damage` has said so.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator
from typing import Final

from epaxos.errors import StorageError
from epaxos.storage.interface import Store, WriteBatch
from epaxos.storage.records import CHECKSUM_BYTES, END_OF_KEYS, check_group, check_key, spoiled
from epaxos.storage.stages import POSITION, Stages
from epaxos.storage.wal import Placed, Position, Records, Wal, unapplied

LOG_BYTES: Final = 1 << 14
PAGE_BYTES: Final = 1 << 8

_DAMAGED: Final = b"damaged"
"""This very object stands in the place of a value that fails its checksum."""

_TORN_BYTES: Final = 4
"""The checksum. A group without it, or with no more than it, is not whole."""


class MemoryDisk(Store):
    """An empty disk. `crash` gives the disk of the next life; `copy` one that goes its own way from here."""

    def __init__(self) -> None:
        self._table: dict[bytes, bytes] = {}
        self._keys: list[bytes] = []
        """The keys of the table, in order."""
        self._log = bytearray(LOG_BYTES)
        self._life = 0
        self._failure: StorageError | None = None
        self._closed = False
        self._begin(0)

    def _begin(self, applied: int) -> None:
        """Begin a life on a table that has everything up to sequence `applied`."""
        self._life += 1
        self._stages = Stages(Wal(self._life, LOG_BYTES, page_bytes=PAGE_BYTES), applied)
        self._queue: deque[Placed] = deque()
        """What is to be written to the log."""
        self._committing: Records | None = None
        """The commit of the table that is under way."""
        self._unsynced: deque[int] = deque()
        """The marks of the groups that are not durable."""
        self.newest = 0
        """The mark of the newest group."""
        self._durable = 0
        self._write_log(self._stages.open())
        self._put({POSITION: self._stages.position.encode()})

    # -- the store

    def write(self, group: WriteBatch) -> None:
        self._check_open()
        if self._failure is not None:
            raise StorageError(str(self._failure)) from self._failure
        check_group(group, self.newest)
        self.newest = group.mark
        self._unsynced.append(group.mark)
        self._stages.write(group)
        self._queue.extend(self._stages.place())

    @property
    def durable(self) -> int:
        return self._durable

    @property
    def failure(self) -> StorageError | None:
        return self._failure

    def get(self, key: bytes) -> bytes | None:
        check_key(key)
        self._check_open()
        found = self._stages.get(key)
        value = self._table.get(key) if found is None else found[0]
        return None if value is None else _sound(key, value)

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """As `Store.scan`."""
        self._check_open()
        keys = self._keys[bisect_left(self._keys, first) : bisect_left(self._keys, last)]
        table = ((key, _sound(key, value)) for key, value in [(key, self._table[key]) for key in keys])
        return self._stages.scan(table, first, last)

    def close(self) -> None:
        """As `Store.close`. What was made durable lives on in `crash(0)`, which is how this disk is opened again."""
        if not self._closed:
            self.sync()
            self._closed = True

    # -- what the world does to it

    @property
    def reached(self) -> int:
        """The groups that are durable on this disk, counted over all its lives."""
        return self._stages.durable

    @property
    def used_bytes(self) -> int:
        """What the durable records take: keys, values and their checksums."""
        return sum(len(key) + CHECKSUM_BYTES + len(value) for key, value in self.scan(b"", END_OF_KEYS))

    @property
    def unsynced(self) -> tuple[int, ...]:
        """The marks of the groups that a power cut could take, oldest first."""
        return tuple(self._unsynced)

    def fit_log(self, *, has_room: bool) -> None:
        """Say whether the disk has room for a log that grows beyond what its largest group needs."""
        self._stages.log.has_room = has_room

    def sync(self, upto: int | None = None) -> int:
        """Make the groups up to and including mark `upto` durable, or all of them; returns `durable`.

        Does nothing once the disk has failed. Raises StorageError when it is closed.
        """
        self._check_open()
        while self._failure is None and self._unsynced and (upto is None or self._unsynced[0] <= upto):
            while not self._queue:
                self._commit()  # the log is full
            placed = self._queue.popleft()
            self._write_log(placed)
            self._stages.logged(placed.sequence)
            self._durable = self._unsynced.popleft()
        if self._failure is None:
            self._commit()
        return self._durable

    def crash(self, keep: int = 0) -> MemoryDisk:
        """Cut the power: the first `keep` unsynced groups had reached the disk, the others never will.

        Returns the disk as the next life finds it, sound again even if this one had failed. This one is closed
        without a sync, so that a part of the old life that still writes is found out. Raises ValueError when there
        are not that many unsynced groups.
        """
        if not 0 <= keep <= len(self._unsynced):
            raise ValueError(f"cannot keep {keep} of {len(self._unsynced)} unsynced groups")
        if keep:
            self._failure = None
            self.sync(self._unsynced[keep - 1])
        if self._committing is not None and self.newest % 2:
            self._put(self._committing)  # it counted, and the power went before that was known
        for number, placed in enumerate(self._queue):
            self._tear(placed, number)
        next_life = MemoryDisk.__new__(MemoryDisk)
        next_life.__dict__.update(self.__dict__)
        next_life._failure, next_life._closed = None, False
        next_life._recover()
        empty = MemoryDisk()
        self._table, self._keys, self._log = empty._table, empty._keys, empty._log
        self._unsynced.clear()
        self._closed = True
        return next_life

    def _recover(self) -> None:
        """Begin a life on what the log and the table hold."""
        missing, newest = unapplied("the log", self._log, Position.decode(self._table[POSITION]), PAGE_BYTES)
        self._put(missing)
        self._begin(newest)

    def _tear(self, placed: Placed, number: int) -> None:
        """Leave something of the lost group `number` in the log: nothing, its begin, its end, or all behind a gap."""
        begin, data = placed.offset, placed.data
        kind = (placed.sequence + number) % (4 if number else 3)
        if kind == 1:
            self._log[begin : begin + _TORN_BYTES] = data[:_TORN_BYTES]
        elif kind == 2:
            self._log[begin + _TORN_BYTES : begin + len(data)] = data[_TORN_BYTES:]
        elif kind == 3:
            self._log[begin : begin + len(data)] = data

    def copy(self) -> MemoryDisk:
        """The same disk in the same state; neither sees what happens to the other from here. Values are shared."""
        twin = MemoryDisk.__new__(MemoryDisk)
        twin.__dict__.update(self.__dict__)
        twin._table, twin._keys, twin._log = self._table.copy(), self._keys.copy(), self._log.copy()
        twin._queue, twin._unsynced, twin._stages = self._queue.copy(), self._unsynced.copy(), self._stages.copy()
        return twin

    def fail(self, why: str) -> None:
        """From now on nothing can be written, for this reason: a full disk, a broken one."""
        if self._failure is None:
            self._failure = StorageError(why)

    def damage(self, key: bytes) -> None:
        """From now on the durable record of `key` is another than was written. Raises KeyError when there is none."""
        if self.get(key) is None:
            raise KeyError(key)
        self._replace(key, _DAMAGED)

    def remove(self, key: bytes) -> None:
        """From now on there is no durable record of `key`, as if its page were gone."""
        self._replace(key, None)

    # -- inside

    def _replace(self, key: bytes, value: bytes | None) -> None:
        """Change a record in the table, behind the back of the log."""
        self._commit(at_once=True)
        self._commit(at_once=True)
        self._put({key: value})

    def _write_log(self, placed: Placed) -> None:
        data = placed.data
        end = placed.offset + len(data)
        self._log.extend(bytes(max(0, end - len(self._log))))
        self._log[placed.offset : end] = data

    def _commit(self, *, at_once: bool = False) -> None:
        """End the commit of the table that is under way, and begin the next one when there is need for it."""
        if self._committing is not None:
            self._put(self._committing)
            self._stages.taken()
        self._committing = self._stages.take(at_once=at_once)
        self._queue.extend(self._stages.place())

    def _put(self, records: Records) -> None:
        """One commit of the table."""
        for key, value in records.items():
            there = key in self._table
            if value is not None:
                if not there:
                    insort(self._keys, key)
                self._table[key] = value
            elif there:
                del self._table[key]
                del self._keys[bisect_left(self._keys, key)]

    def _check_open(self) -> None:
        if self._closed:
            raise StorageError("the store is closed")


def _sound(key: bytes, value: bytes) -> bytes:
    if value is _DAMAGED:
        raise spoiled(key)
    return value
