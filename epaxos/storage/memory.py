"""A store in memory that loses its unsynced writes in a crash. The simulator and the tests use it as their disk.

It runs the two stages of the real store (`stages.py`): a table, and a WAL that is small enough to wrap around often.
Nothing becomes durable before the caller calls `sync`, and reads show only durable records. A power cut (`crash`) keeps
a prefix of the waiting write batches, which the caller chooses, and leaves torn pieces of the others in the WAL. If a
commit of the table is under way at the power cut, that commit may or may not take effect. This module draws no random
number and reads no clock, so a seed that chooses the syncs and crashes replays exactly.

The table stores no checksums. A record fails its check only after a call of `damage`.
"""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator
from typing import Final

from epaxos.errors import StorageError
from epaxos.storage.damage import is_corrupt
from epaxos.storage.interface import Store, WriteBatch
from epaxos.storage.records import CHECKSUM_BYTES, END_OF_KEYS, check_key, check_write_batch, corrupt_record_error
from epaxos.storage.stages import POSITION, Stages
from epaxos.storage.wal_format import COPIES, Placed, Position, Records, Wal, unapplied

LOG_BYTES: Final = 1 << 14
PAGE_BYTES: Final = 1 << 8

_DAMAGED: Final = b"damaged"
"""The marker that replaces a damaged value. It is recognized by identity, so an equal value is not damaged."""

_TORN_BYTES: Final = 4
"""The size of a write batch's checksum. A simulated torn write leaves either only these bytes, or only the rest."""


class MemoryDisk(Store):
    """A simulated disk, at first empty. `crash` returns the disk of the next incarnation, and `copy` a clone."""

    def __init__(self) -> None:
        self._table: dict[bytes, bytes] = {}
        self._keys: list[bytes] = []
        """The keys of the table, in order."""
        self._log = bytearray(COPIES * LOG_BYTES)
        self._incarnation_id = 0
        """The WAL's id for this incarnation (`Wal.incarnation_id`). Here it is a counter rather than a random
        number."""
        self._failure: StorageError | None = None
        self._closed = False
        self._begin(0)

    def _begin(self, applied: int) -> None:
        """Begin an incarnation on a table that has all write batches up to the sequence number `applied`."""
        self._incarnation_id += 1
        self._stages = Stages(Wal(self._incarnation_id, LOG_BYTES, page_bytes=PAGE_BYTES), applied)
        self._queue: deque[Placed] = deque()
        """The write batches that have a place in the WAL, and are not written yet."""
        self._committing: Records | None = None
        """The commit of the table that is under way."""
        self._unsynced: deque[int] = deque()
        """The `write_seq` of each write batch that is not durable, oldest first."""
        self.newest = 0
        """The `write_seq` of the newest write batch, or 0 before the first of this incarnation."""
        self._durable = 0
        self._write_log(self._stages.open())
        self._put({POSITION: self._stages.position.encode()})

    # -- the store

    def write(self, batch: WriteBatch) -> None:
        self._check_open()
        if self._failure is not None:
            raise StorageError(str(self._failure)) from self._failure
        check_write_batch(batch, self.newest)
        self.newest = batch.write_seq
        self._unsynced.append(batch.write_seq)
        self._stages.write(batch)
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
        return None if value is None else _intact(key, value)

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """As `Store.scan`."""
        self._check_open()
        keys = self._keys[bisect_left(self._keys, first) : bisect_left(self._keys, last)]
        table = ((key, _intact(key, value)) for key, value in [(key, self._table[key]) for key in keys])
        return self._stages.scan(table, first, last)

    def close(self) -> None:
        """As `Store.close`. To open the disk again with its durable records, call `crash(0)`."""
        if not self._closed:
            self.sync()
            self._closed = True

    # -- syncs and faults, which the caller controls

    @property
    def reached(self) -> int:
        """The number of write batches that are durable on this disk, counted over all its incarnations."""
        return self._stages.durable

    @property
    def used_bytes(self) -> int:
        """The size of the durable records: keys, values and their checksums. Damaged records count too."""
        records = self._stages.scan(((key, self._table[key]) for key in self._keys), b"", END_OF_KEYS)
        return sum(len(key) + CHECKSUM_BYTES + len(value) for key, value in records)

    @property
    def unsynced(self) -> tuple[int, ...]:
        """The `write_seq` of each write batch that a power cut could lose, oldest first."""
        return tuple(self._unsynced)

    def fit_log(self, *, has_free_space: bool) -> None:
        """Set whether the disk has space for a WAL that grows beyond what its largest write batch needs."""
        self._stages.log.has_free_space = has_free_space

    def sync(self, upto: int | None = None) -> int:
        """Make the write batches up to and including the `write_seq` `upto` durable, or all of them. Return `durable`.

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
        """Simulate a power cut in which only the first `keep` unsynced write batches have reached the disk.

        Return the disk as the next incarnation finds it, working again even if this one had failed. This object is
        closed without a sync, so that a late write of the old incarnation raises an error. Raises ValueError if there
        are fewer than `keep` unsynced batches.
        """
        if not 0 <= keep <= len(self._unsynced):
            raise ValueError(f"cannot keep {keep} of {len(self._unsynced)} unsynced write batches")
        if keep:
            self._failure = None
            self.sync(self._unsynced[keep - 1])
        if self._committing is not None and self.newest % 2:
            self._put(self._committing)  # the commit took effect, and the power failed before it was reported
        for number, placed in enumerate(self._queue):
            self._tear(placed, number)
        restarted = MemoryDisk.__new__(MemoryDisk)
        restarted.__dict__.update(self.__dict__)
        restarted._failure = None
        restarted._closed = False
        restarted._recover()
        empty = MemoryDisk()
        self._table = empty._table
        self._keys = empty._keys
        self._log = empty._log
        self._unsynced.clear()
        self._closed = True
        return restarted

    def _recover(self) -> None:
        """Apply the WAL to the table, and begin a new incarnation."""
        lacking = unapplied("the log", self._log, Position.decode(self._table[POSITION]), PAGE_BYTES)
        self._put(lacking.records())
        self._begin(lacking.newest)

    def _tear(self, placed: Placed, number: int) -> None:
        """Simulate the torn write of a lost write batch to the WAL.

        Both copies of the batch get the same part written: nothing, only the checksum, all but the checksum, or all.

        `number` is the batch's position among the lost batches. The first lost batch is never written whole, so a whole
        one always follows a gap.
        """
        data = placed.data[: len(placed.data) // COPIES]
        kind = (placed.sequence + number) % (4 if number else 3)
        for begin in range(placed.offset, placed.offset + COPIES * len(data), len(data)):
            if kind == 1:
                self._log[begin : begin + _TORN_BYTES] = data[:_TORN_BYTES]
            elif kind == 2:
                self._log[begin + _TORN_BYTES : begin + len(data)] = data[_TORN_BYTES:]
            elif kind == 3:
                self._log[begin : begin + len(data)] = data

    def copy(self) -> MemoryDisk:
        """Return an independent disk in the same state. The two share only their immutable values."""
        clone = MemoryDisk.__new__(MemoryDisk)
        clone.__dict__.update(self.__dict__)
        clone._table = self._table.copy()
        clone._keys = self._keys.copy()
        clone._log = self._log.copy()
        clone._queue = self._queue.copy()
        clone._unsynced = self._unsynced.copy()
        clone._stages = self._stages.copy()
        return clone

    def fail(self, why: str) -> None:
        """Make all later writes fail with the reason `why`, as on a full or broken disk."""
        if self._failure is None:
            self._failure = StorageError(why)

    def damage(self, key: bytes) -> None:
        """Make the durable record of `key` fail its checksum from now on. Raises KeyError if there is none."""
        if not is_corrupt(self, key) and self.get(key) is None:
            raise KeyError(key)
        self._replace(key, _DAMAGED)

    def remove(self, key: bytes) -> None:
        """Remove the durable record of `key`, as if its page were lost."""
        self._replace(key, None)

    # -- inside

    def _replace(self, key: bytes, value: bytes | None) -> None:
        """Change a record directly in the table, after moving the WAL's durable records there."""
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
        """Apply one commit to the table. A value of None deletes its key."""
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


def _intact(key: bytes, value: bytes) -> bytes:
    if value is _DAMAGED:
        raise corrupt_record_error(key)
    return value
