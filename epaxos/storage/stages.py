"""The two stages of a disk: groups go to the log at once, and to the table later, many together. It does no I/O.

    write   -> waits for room in the log
    place   -> has its place there
    logged  -> durable, and read from memory
    take    -> in the next commit of the table, which takes only the last word on each key
    taken   -> the place in the log is free again

A full log slows the disk down to the pace of its table.

The real store (`wal_store.py`) and the disk of the simulator (`memory.py`) do the writing and tell this object of it.
"""

from __future__ import annotations

import copy
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final

from epaxos.storage.interface import WriteBatch
from epaxos.storage.wal import Placed, Position, Records, Wal

POSITION: Final = b"disk/log"
"""The key of the table's record that says what it has of the log. No reader sees it."""

TAKE_SHARE: Final = 0.5
"""The table takes what gathered when the log is this full. Too small: many commits. Too large: no room while one
lasts."""

FEW_KEYS: Final = 100
"""So many new keys are put in order one by one. A log that is followed is scanned again and again."""


class Memtable:
    """Records that lie over those of a table: in their places, or between them. They may grow, and never shrink."""

    def __init__(self, records: Records | None = None) -> None:
        self.records = {} if records is None else records
        self._keys: list[bytes] = []
        """The keys of the records as of the last scan, in order."""

    def over(self, below: Iterator[tuple[bytes, bytes]], first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield what such a scan gives `below`, with the records of this layer."""
        fresh = list(islice(reversed(self.records), len(self.records) - len(self._keys)))
        if len(fresh) > FEW_KEYS:
            self._keys += fresh
            self._keys.sort()
        else:
            for key in fresh:
                insort(self._keys, key)
        keys = self._keys[bisect_left(self._keys, first) : bisect_left(self._keys, last)]
        return self._merged(below, keys) if keys else below

    def _merged(self, below: Iterator[tuple[bytes, bytes]], keys: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
        mine = iter(keys)
        next_one = next(mine, None)
        for key, value in below:
            while next_one is not None and next_one < key:
                yield from self._found(next_one)
                next_one = next(mine, None)
            if key != next_one:
                yield key, value
        while next_one is not None:
            yield from self._found(next_one)
            next_one = next(mine, None)

    def _found(self, key: bytes) -> Iterator[tuple[bytes, bytes]]:
        value = self.records[key]
        if value is not None:
            yield key, value


HIDDEN: Final = Memtable({POSITION: None})
"""What no reader sees."""


class Stages:
    """The groups of one life that the table does not have yet."""

    def __init__(self, log: Wal, applied: int) -> None:
        """The log is empty, and the table has everything up to sequence `applied`."""
        self.log = log
        self.newest = applied
        """The sequence of the newest group."""
        self.durable = applied
        """The sequence of the newest durable one."""
        self._applied = applied
        self._held: deque[tuple[int, WriteBatch]] = deque()
        """(sequence, group) of those that have no place in the log yet, the oldest first."""
        self._placed: deque[tuple[int, WriteBatch]] = deque()
        """Those that have one and are not durable."""
        self._recent = Memtable()
        self._taking = Memtable()
        self._taking_upto: int | None = None

    def open(self) -> Placed:
        """Return the first group of the life, an empty one. It has to be durable before `position` is in the table."""
        placed = self.log.place(WriteBatch((), (), 0), self._applied, self._applied)
        assert placed is not None, "the log has no page"
        return placed

    @property
    def position(self) -> Position:
        """What the table says of the log when it has everything that is durable."""
        return Position(self.log.life, self.durable)

    @property
    def sealed(self) -> Position:
        """What the table says when it has everything, and needs no log any more."""
        assert self._applied == self.newest, "the log has what the table lacks"
        return Position(0, self._applied)

    def write(self, group: WriteBatch) -> None:
        """Take a group."""
        self.newest += 1
        self._held.append((self.newest, group))

    def place(self) -> Iterator[Placed]:
        """Yield the groups that are to be written to the log now, in order."""
        while self._held:
            sequence, group = self._held[0]
            placed = self.log.place(group, sequence, self.durable)
            if placed is None:
                return
            self._placed.append(self._held.popleft())
            yield placed

    def logged(self, sequence: int) -> None:
        """The log holds everything up to this sequence, durably."""
        while self._placed and self._placed[0][0] <= sequence:
            self.durable, group = self._placed.popleft()
            self._recent.records.update(group.puts)
            if group.drops:
                self._recent.records.update(dict.fromkeys(group.drops))

    def take(self, *, at_once: bool = False) -> Records | None:
        """Return the next commit of the table; None while one is under way, or when there is no need for one yet.

        With `at_once` there is a need when the table lacks anything that is durable.
        """
        if self.is_taking or self.durable == self._applied or not (at_once or self.is_waiting):
            return None
        self._taking, self._recent = self._recent, Memtable()
        self._taking_upto = self.durable
        self._taking.records[POSITION] = self.position.encode()
        return self._taking.records

    def taken(self) -> None:
        """The commit that `take` returned is durable."""
        assert self._taking_upto is not None
        self._applied, self._taking_upto = self._taking_upto, None
        self._taking = Memtable()
        self.log.free(self._applied)

    @property
    def is_waiting(self) -> bool:
        """True if a group waits for its place, or the log for the table."""
        return bool(self._held) or self.log.used_bytes >= TAKE_SHARE * self.log.size_bytes

    @property
    def is_taking(self) -> bool:
        """True while a commit of the table is under way."""
        return self._taking_upto is not None

    def copy(self) -> Stages:
        """Return the same stages in the same state; neither changes the other."""
        twin = copy.copy(self)
        twin.log = self.log.copy()
        twin._held, twin._placed = self._held.copy(), self._placed.copy()
        twin._recent = Memtable(self._recent.records.copy())
        return twin

    # -- reading

    def get(self, key: bytes) -> tuple[bytes | None] | None:
        """Return (value,) of a durable record that the table may lack, or (None,) for a deletion; None: ask it."""
        for memtable in (self._recent, self._taking):
            if key in memtable.records:
                return (memtable.records[key],)
        return None

    def scan(self, table: Iterator[tuple[bytes, bytes]], first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield what such a scan of the table gives, with what it may lack."""
        for memtable in (self._taking, self._recent, HIDDEN):
            table = memtable.over(table, first, last)
        return table
