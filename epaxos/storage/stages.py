"""The two stages of a store: a write batch goes to the WAL at once, and later to the table, together with others.

This module does the bookkeeping, and no I/O. A write batch passes through these methods of `Stages`:

    write   -> it waits for space in the WAL
    place   -> it has an offset there, and is being written
    logged  -> it is durable, and reads find its records in a memtable
    take    -> it is in the table's next commit, which holds only the last value of each key
    taken   -> the table has it, and its space in the WAL may be reused

The WAL never overwrites a write batch that the table lacks. So a full WAL slows writes down to the pace of the table.

The real store (`wal_store.py`) and the simulator's disk (`memory.py`) do the writing, and report it to `Stages`.
"""

import copy
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final

from epaxos.storage.interface import BatchSeq, WriteBatch
from epaxos.storage.wal_format import Placed, Position, Records, Wal

POSITION: Final = b"disk/log"
"""The key of the table's record that says how much of the WAL it has applied (`Position`). Scans do not show it."""

TAKE_SHARE: Final = 0.5
"""A commit of the table begins when this share of the WAL is in use. A smaller share causes more commits. With a larger
one, the WAL may fill up during a commit."""

FEW_KEYS: Final = 100
"""Up to this many new keys are inserted into a memtable's sorted list one by one, instead of sorting it again. A
consumer that follows the log scans often, and finds few new keys each time."""


class Memtable:
    """Records in memory that override or add to those of a table. A value of None marks a deletion.

    Keys may be added but never removed: `over` finds the new keys at the end of the dictionary.
    """

    def __init__(self, records: Records | None = None) -> None:
        self.records = {} if records is None else records
        self._keys: list[bytes] = []
        """The keys of the records as of the last scan, in order."""

    def over(self, below: Iterator[tuple[bytes, bytes]], first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Merge this memtable's records with first <= key < last into `below`, a scan of the same range."""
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
"""A memtable that hides the record `POSITION` from scans."""


class Stages:
    """Tracks the write batches of one incarnation that the table does not have yet."""

    def __init__(self, log: Wal, applied: int) -> None:
        """Begin with an empty WAL, and a table that has all write batches up to the sequence number `applied`."""
        self.log = log
        self.newest = applied
        """The sequence number of the newest write batch. Unlike `WriteBatch.write_seq`, it continues across
        incarnations."""
        self.durable = applied
        """The sequence number of the newest durable write batch."""
        self._applied = applied
        """The sequence number of the newest write batch that the table has."""
        self._held: deque[tuple[int, WriteBatch]] = deque()
        """The write batches that have no place in the WAL yet, as (sequence number, batch), oldest first."""
        self._placed: deque[tuple[int, WriteBatch]] = deque()
        """The write batches that have a place in the WAL but are not durable yet, as (sequence number, batch)."""
        self._recent = Memtable()
        """The durable records that have not been handed to the table yet."""
        self._taking = Memtable()
        """The records of the table's commit in progress."""
        self._taking_upto: int | None = None
        """The sequence number up to which that commit reaches, or None if no commit is in progress."""

    def open(self) -> Placed:
        """Place and return the incarnation's first write batch, which is empty.

        It must be durable before `position` is stored in the table. Otherwise recovery would not recognize the WAL.
        """
        placed = self.log.place(WriteBatch((), (), BatchSeq(0)), self._applied, self._applied)
        assert placed is not None, "the log has no page"
        return placed

    @property
    def position(self) -> Position:
        """The position that the table stores when it has all durable write batches."""
        return Position(self.log.incarnation_id, self.durable)

    @property
    def sealed(self) -> Position:
        """The position that the table stores at a clean close, when it has all write batches and needs no WAL."""
        assert self.is_empty, "the log has what the table lacks"
        return Position(0, self._applied)

    def write(self, batch: WriteBatch) -> None:
        """Queue a write batch under the next sequence number."""
        self.newest += 1
        self._held.append((self.newest, batch))

    def place(self) -> Iterator[Placed]:
        """Yield the queued write batches that fit into the WAL now, in order. The caller must write them."""
        while self._held:
            sequence, batch = self._held[0]
            placed = self.log.place(batch, sequence, self.durable)
            if placed is None:
                return
            self._placed.append(self._held.popleft())
            yield placed

    def logged(self, sequence: int) -> None:
        """Record that the WAL durably holds all write batches up to this sequence number, and show them to reads."""
        while self._placed and self._placed[0][0] <= sequence:
            self.durable, batch = self._placed.popleft()
            self._recent.records.update(batch.puts)
            if batch.drops:
                self._recent.records.update(dict.fromkeys(batch.drops))

    def take(self, *, at_once: bool = False) -> Records | None:
        """Return the records for the table's next commit, or None if a commit is in progress or none is needed yet.

        With `at_once`, a commit is needed as soon as the table lacks any durable write batch.
        """
        if self.is_taking or self.durable == self._applied or not (at_once or self.is_waiting):
            return None
        self._taking, self._recent = self._recent, Memtable()
        self._taking_upto = self.durable
        self._taking.records[POSITION] = self.position.encode()
        return self._taking.records

    def taken(self) -> None:
        """Record that the commit which `take` returned is durable, and free its space in the WAL."""
        assert self._taking_upto is not None
        self._applied = self._taking_upto
        self._taking_upto = None
        self._taking = Memtable()
        self.log.free(self._applied)

    @property
    def is_waiting(self) -> bool:
        """True if a write batch waits for its place in the WAL, or the WAL is full enough for a commit of the table."""
        return bool(self._held) or self.log.used_bytes >= TAKE_SHARE * self.log.size_bytes

    @property
    def is_empty(self) -> bool:
        """True if the table has every write batch."""
        return self._applied == self.newest

    @property
    def is_taking(self) -> bool:
        """True while a commit of the table is under way."""
        return self._taking_upto is not None

    def copy(self) -> Stages:
        """Return an independent copy in the same state."""
        clone = copy.copy(self)
        clone.log = self.log.copy()
        clone._held = self._held.copy()
        clone._placed = self._placed.copy()
        clone._recent = Memtable(self._recent.records.copy())
        return clone

    # -- reading

    def get(self, key: bytes) -> tuple[bytes | None] | None:
        """Look up a key in the memtables. Return (value,), or (None,) for a deletion, or None if the table decides."""
        for memtable in (self._recent, self._taking):
            if key in memtable.records:
                return (memtable.records[key],)
        return None

    def scan(self, table: Iterator[tuple[bytes, bytes]], first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Merge the memtables into `table`, a scan of the table over the same range of keys."""
        for memtable in (self._taking, self._recent, HIDDEN):
            table = memtable.over(table, first, last)
        return table
