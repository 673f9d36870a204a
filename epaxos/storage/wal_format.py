"""The format of the write-ahead log (WAL), a ring of pages, and the rules for reading it after a crash.

`stages.py` places write batches with `Wal`. `crash_recovery.py` and the simulator's disk read them back with
`unapplied`, a batch at a time: the file may be larger than the memory. This module does no I/O.

Every batch begins on a page of its own, so a write never touches a page of another batch that is still needed. A batch
is::

    u32 crc | u32 pages | u64 incarnation id | u64 sequence | u64 synced
    u16 key bytes | u32 value bytes, or DELETED | key | value             for each record, in order
    zeros up to the next page

All integers are little-endian. The checksum covers everything after it. No key is empty, so zeros end the records.

**Old batches.** The ring is overwritten, so old batches follow the newest one. `incarnation_id` identifies the
incarnation, and is drawn at random at every start. `sequence` grows by one from batch to batch. An old batch has
another `incarnation_id` or a lower `sequence`, so it is never mistaken for a new one.

**Torn or damaged.** `synced` is the newest sequence number that was durable when the batch was written. A *gap* is a
sequence number without an intact batch. If a gap is at or below the `synced` of any batch, a durable batch was damaged,
and recovery fails. A gap above every `synced` is a write that the crash interrupted, and recovery ends there.

**Two copies.** No later batch shows, by its `synced`, that the newest batches were durable. Suppose that CA and VA
acknowledge a SET and are killed, and a bit flips in VA's last batch. If VA took that for a torn write, then VA and IR
would serve the old value. So every batch is written twice in a row, under one sync, and recovery takes whichever copy
is intact. Releases that wrote one copy read such a file too, since they find batches by `sequence`.

**A cut file.** The write of a batch also extends the file well beyond that batch (`file_bytes`). So a file that ends
soon after a durable batch was cut, and recovery fails. But say that an interrupted copy of the file ends in the middle
of a batch of 5 MB. A power cut during the write of that batch would leave the same bytes. To tell the two apart, the
page before the ring is a header::

    u32 crc | 12 zeros | u64 incarnation id | u64 a size that the file has durably reached

A batch counts as durable only once the header's size includes it. Releases without a header skip that page, since no
batch has the incarnation id 0.
"""

import copy
import struct
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple, Protocol as Interface

from epaxos._ext.records import DELETED, encode_write_batch
from epaxos.errors import StorageError
from epaxos.runtime.accel import quick
from epaxos.runtime.checksum import crc32
from epaxos.storage.identity import LOST
from epaxos.storage.interface import WriteBatch
from epaxos.storage.records import write_batch_bytes

PAGE_BYTES: Final = 4096
"""The unit in which a disk writes. With a smaller page, a write would need a read first."""

COPIES: Final = 2
"""How often each write batch is in the file. The sizes in `Wal` count one copy."""

AHEAD_PAGES: Final = 256
"""The file grows in steps of this many pages, filled with zeros: an overwrite syncs twice as fast as an append."""

BATCHES_MIN: Final = 4
"""With enough free space on the disk, the ring grows to at least this multiple of its largest write batch. The next
batch then fits beside the one that `Wal.free` always keeps, wherever that lies."""
BATCHES_USUAL: Final = 16
"""Up to `GROWTH_MAX`, the ring grows to this multiple instead of `BATCHES_MIN`. With a smaller ring, the table would
commit, with two syncs, after every other large write batch."""
GROWTH_MAX: Final = 8
"""When the ring grows because of `BATCHES_USUAL`, it grows to at most this multiple of its initial size."""

Records = dict[bytes, bytes | None]
"""A map from keys to their new values. None deletes the key."""
Record = tuple[bytes, bytes | None]
"""One item of `Records`."""

_HEAD: Final = struct.Struct("<IIQQQ")
_HEADER: Final = struct.Struct("<I12xQQ")
_ENTRY: Final = struct.Struct("<HI")
_CRC_BYTES: Final = 4
_PIECE_BYTES: Final = 1 << 20


class Position(NamedTuple):
    """The part of the WAL that the table has applied. The table stores it in the same transaction as those records."""

    incarnation_id: int
    """The `Wal.incarnation_id` of the incarnation whose write batches the table may lack, or 0 if it lacks none."""
    applied: int
    """The newest sequence number that the table has. The WAL of `incarnation_id` holds this write batch, or a newer
    one."""

    def encode(self) -> bytes:
        """Return the value of the record."""
        return _POSITION.pack(*self)

    @classmethod
    def decode(cls, value: bytes) -> Position:
        """Return the position in the value of its record."""
        return cls(*_POSITION.unpack(value))


_POSITION: Final = struct.Struct("<QQ")


@quick
class Placed(NamedTuple):
    """An encoded write batch, with its place in the WAL."""

    offset: int
    """The offset from the start of the ring, in bytes. It is a multiple of the page size."""
    parts: Sequence[bytes]
    """The bytes of both copies, in consecutive parts. A large value is a part of its own, which is not copied."""
    sequence: int

    @property
    def data(self) -> bytes:
        """The parts, joined into one piece."""
        return b"".join(self.parts)


@quick
class _Kept(NamedTuple):
    """The place of a write batch that must not be overwritten yet."""

    sequence: int
    offset: int
    size_bytes: int


class Wal:
    """Allocates places in the ring for the write batches of one incarnation. A batch keeps its place until `free`."""

    def __init__(self, incarnation_id: int, size_bytes: int, *, page_bytes: int = PAGE_BYTES) -> None:
        self.incarnation_id = incarnation_id
        """The id of this incarnation in the WAL, never 0. It is independent of the token of the rollback check."""
        self.size_bytes = size_bytes
        """The current size of the ring. It grows for large write batches, and shrinks again in `free`."""
        self.used_bytes = 0
        """The total size of the write batches that must not be overwritten."""
        self.has_free_space = True
        """False if the disk is short of space. The ring then grows only if a batch has no other way to fit, since the
        table's file may have taken all but its own free pages."""
        self._least_bytes = size_bytes
        self._page_bytes = page_bytes
        self._at = 0
        """The offset just after the newest write batch, in bytes."""
        self._kept: deque[_Kept] = deque()
        """The write batches that must not be overwritten, oldest first."""

    def place(self, batch: WriteBatch, sequence: int, synced: int) -> Placed | None:
        """Allocate a place for a write batch, and return it encoded. Return None while the ring has no space for it."""
        used_bytes = _HEAD.size + _ENTRY.size * (len(batch.puts) + len(batch.drops)) + write_batch_bytes(batch)
        pages = -(-used_bytes // self._page_bytes)
        size_bytes = pages * self._page_bytes
        if size_bytes * BATCHES_USUAL > self.size_bytes:
            self.size_bytes = max(self.size_bytes, self._ring_bytes(size_bytes))
        offset = self._room(size_bytes)
        if offset is None:
            if len(self._kept) > 1:
                return None
            offset = self._at  # `free` never releases the last batch, so waiting would make no room
            self.size_bytes = offset + size_bytes
        self._kept.append(_Kept(sequence, offset, size_bytes))
        self.used_bytes += size_bytes
        self._at = offset + size_bytes
        parts = encode_write_batch(batch, size_bytes, pages, self.incarnation_id, sequence, synced)
        return Placed(COPIES * offset, COPIES * parts, sequence)

    def free(self, upto: int) -> None:
        """Allow the write batches up to the sequence number `upto` to be overwritten, except for the newest of them.

        That batch proves to recovery that this WAL belongs to the table, and is not an older copy.
        """
        kept = self._kept
        while len(kept) > 1 and kept[1].sequence <= upto:
            self.used_bytes -= kept.popleft().size_bytes
        self.size_bytes = self._ring_bytes(max([batch.size_bytes for batch in kept], default=0))

    def copy(self) -> Wal:
        """Return an independent copy with the same write batches in the same places."""
        clone = copy.copy(self)
        clone._kept = self._kept.copy()
        return clone

    def _ring_bytes(self, largest_bytes: int) -> int:
        """Return the size that the ring should have if its largest write batch takes `largest_bytes`."""
        if not self.has_free_space:
            return self._least_bytes
        usual_bytes = min(largest_bytes * BATCHES_USUAL, self._least_bytes * GROWTH_MAX)
        return max(self._least_bytes, usual_bytes, largest_bytes * BATCHES_MIN)

    def _room(self, size_bytes: int) -> int | None:
        """Return the offset of the next free, contiguous `size_bytes`, or None. A batch never wraps around."""
        begin = self._kept[0].offset if self._kept else self.size_bytes
        if self._kept and begin >= self._at:
            return self._at if self._at + size_bytes <= begin else None
        if self._at + size_bytes <= self.size_bytes:
            return self._at
        return 0 if size_bytes <= begin else None


def file_bytes(end: int, page_bytes: int = PAGE_BYTES) -> int:
    """Return the least size of a file in which a durable write batch ends at `end`.

    That is one to two steps of `AHEAD_PAGES` beyond `end`.
    """
    step_bytes = AHEAD_PAGES * page_bytes
    return (-(-end // step_bytes) + 1) * step_bytes


def encode_header(incarnation_id: int, size_bytes: int) -> bytes:
    """Return the first page of a file that has durably reached `size_bytes`."""
    crc = crc32(_HEADER.pack(0, incarnation_id, size_bytes)[_CRC_BYTES:], 0)
    return _HEADER.pack(crc, incarnation_id, size_bytes).ljust(PAGE_BYTES, b"\0")


# ------------------------------------------------------------------------------------------------------ after a crash


class Content(Interface):
    """The bytes of a WAL, which need not be in memory."""

    def __len__(self) -> int: ...

    def __getitem__(self, part: slice, /) -> bytes | bytearray: ...


class Found(NamedTuple):
    """A copy of a write batch that has a valid checksum."""

    sequence: int
    synced: int
    offset: int
    end: int
    crc: int

    def records(self, content: Content) -> Iterator[Record]:
        """Read its records from the WAL, in order. Raises StorageError if the disk gives other bytes this time.

        They are decoded from the very bytes that were checked. The table stores each record under a new checksum, so a
        bit that flipped in a second read would never be detected.
        """
        data = memoryview(content[self.offset : self.end])
        at = _HEAD.size
        if crc32(data[_CRC_BYTES:], 0) != self.crc:
            raise StorageError(
                f"write batch {self.sequence} has changed between two reads of the write-ahead log. Check the disk and "
                "the memory, then start the replica again"
            )
        while at + _ENTRY.size <= len(data):
            key_bytes, value_bytes = _ENTRY.unpack(data[at : at + _ENTRY.size])
            if not key_bytes:
                return
            value_at = at + _ENTRY.size + key_bytes
            key = bytes(data[at + _ENTRY.size : value_at])
            at = value_at if value_bytes == DELETED else value_at + value_bytes
            yield key, None if value_bytes == DELETED else bytes(data[value_at:at])


class Unapplied(NamedTuple):
    """The records that a WAL has and its table lacks, oldest first. They are read as they are asked for."""

    vouched: Iterator[Record]
    """The records of the write batches that a later batch shows to be durable."""
    tail: Iterator[Record]
    """The records of the remaining write batches. After a kill they may be only in the page cache."""
    newest: int
    """The sequence number of the newest write batch."""

    def records(self) -> Records:
        """Read all records into memory."""
        return dict(chain(self.vouched, self.tail))


def unapplied(path: object, data: Content, position: Position, page_bytes: int = PAGE_BYTES) -> Unapplied:
    """Return what the WAL `data` has and the table lacks.

    Raises StorageError if this WAL does not belong to the table, or lacks a write batch that was durable. `path` only
    names the WAL in that error.
    """
    found = {batch.sequence: batch for batch in write_batches(data, position.incarnation_id, page_bytes)}
    if max(found, default=-1) < position.applied:
        raise StorageError(
            f"{path}: this is not the write-ahead log of the records beside it: it is missing, an older copy, or that "
            f"of another replica. Restore the one that was there when the replica stopped; without it, {LOST}"
        )
    newest = position.applied
    while newest + 1 in found:
        newest += 1
    if newest < max(batch.synced for batch in found.values()):
        raise StorageError(
            f"{path}: write batch {newest + 1} was on this disk and is damaged, or gone. Acknowledged writes may be "
            f"lost with it, so {LOST}. Do not copy another replica's directory over it"
        )
    vouched = max(position.applied, *(batch.synced for batch in found.values()))

    def records(after: int, last: int) -> Iterator[Record]:
        for sequence in range(after + 1, last + 1):
            yield from found[sequence].records(data)

    return Unapplied(records(position.applied, vouched), records(vouched, newest), newest)


def check_not_cut(path: object, data: Content, position: Position, page_bytes: int = PAGE_BYTES) -> None:
    """Raise StorageError if the WAL `data` is shorter than it was when one of its write batches became durable.

    A file of at least that size passes, since a power cut may leave any such size.
    """
    if len(data) < _size_in_header(data, position.incarnation_id) or _batches_show_cut(data, position, page_bytes):
        raise StorageError(
            f"{path}: the write-ahead log was cut short, at {len(data)} bytes. Restore the whole file, if a copy was "
            f"interrupted; otherwise {LOST}"
        )


def _size_in_header(data: Content, incarnation_id: int) -> int:
    """Return the file size that the header states, or 0 if it is torn, damaged or of another incarnation.

    An older WAL has no header.
    """
    if len(data) < _HEADER.size:
        return 0
    header = bytes(data[0 : _HEADER.size])
    size_bytes: int = _HEADER.unpack(header)[-1]
    return size_bytes if encode_header(incarnation_id, size_bytes).startswith(header) else 0


def _batches_show_cut(data: Content, position: Position, page_bytes: int) -> bool:
    """True if the file ends too soon after a durable batch.

    An older WAL has one copy of each batch, and may end anywhere.
    """
    found = list(write_batches(data, position.incarnation_id, page_bytes))
    has_copies = len({batch.sequence for batch in found}) < len(found)
    ends_in_first_pair = any(not batch.offset and len(data) < COPIES * batch.end for batch in found)
    if not (has_copies or ends_in_first_pair):
        return False
    synced = max(position.applied, *(batch.synced for batch in found))
    ends = [batch.end for batch in found if batch.sequence <= synced]
    return not ends or len(data) < file_bytes(max(ends), page_bytes)


def write_batches(data: Content, incarnation_id: int, page_bytes: int = PAGE_BYTES) -> Iterator[Found]:
    """Yield the intact copies of the write batches of the incarnation `incarnation_id`, in the order of the file."""
    at = 0
    while at + _HEAD.size <= len(data):
        head = data[at : at + _HEAD.size]
        crc, pages, its_id, sequence, synced = _HEAD.unpack(head)
        end = at + pages * page_bytes
        if its_id == incarnation_id and at < end <= len(data) and _checksum(head, data, at, end) == crc:
            yield Found(sequence, synced, at, end, crc)
            at = end
        else:
            at += page_bytes


def _checksum(head: bytes | bytearray, data: Content, offset: int, end: int) -> int:
    """Return the checksum of the batch from `offset` to `end`, whose head the caller has read.

    The head is not read again, or the checksum would not cover the numbers that the caller took from it.
    """
    crc = crc32(head[_CRC_BYTES:], 0)
    for at in range(offset + _HEAD.size, end, _PIECE_BYTES):
        crc = crc32(data[at : min(at + _PIECE_BYTES, end)], crc)
    return crc
