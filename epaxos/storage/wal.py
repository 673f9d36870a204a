"""The group log: groups of records on a ring of pages, and what a power cut leaves of them. It does no I/O.

Every group begins on a page of its own, so a write never touches a page that holds a durable group. A group is::

    u32 crc | u32 pages | u64 life | u64 sequence | u64 synced
    u16 key bytes | u32 value bytes, or DELETED | key | value             for each record, in order
    zeros up to the next page

All integers are little-endian. The checksum covers everything behind it. No key is empty, so zeros end the records.

**What is behind the tail.** The ring is written over, so old groups stand behind the newest one. `life` is drawn at
random at every start, and `sequence` grows by one from group to group: an old group has another life or a lower
sequence, and is never taken for a new one. `synced` is the newest sequence that was durable when the group was written.
So a group that was durable and is now missing or damaged is found, as long as any later one is left.
"""

from __future__ import annotations

import copy
import struct
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from epaxos.accel import choose, quick
from epaxos.checksum import crc32
from epaxos.errors import StorageError
from epaxos.storage.identity import LOST
from epaxos.storage.interface import WriteBatch
from epaxos.storage.records import group_bytes

PAGE_BYTES: Final = 4096
"""What a disk writes at once. A smaller page would be read before it is written."""

GROUPS_MIN: Final = 4
"""The ring grows to this many times the largest group that it keeps. So there is room for the next group, whichever one
is kept last."""
GROUPS_USUAL: Final = 16
"""The same if the disk has room. Otherwise the table would commit, with two syncs, after every other large group."""
GROWTH_MAX: Final = 8
"""`GROUPS_USUAL` grows the ring to at most this multiple of its least size."""

LARGE_BYTES: Final = 1 << 15
"""From this size on, copying a value costs more than a system call for it."""

Records = dict[bytes, bytes | None]
"""Key -> value; None deletes."""

_HEAD: Final = struct.Struct("<IIQQQ")
_ENTRY: Final = struct.Struct("<HI")
_CRC_BYTES: Final = 4
_DELETED: Final = (1 << 32) - 1


class Position(NamedTuple):
    """What the table says of the log beside it: a record of the table, changed in one transaction with the others."""

    life: int
    """The life whose groups the table may lack; 0 when it lacks none."""
    applied: int
    """The newest sequence that the table has. The log of that life holds this group, or a newer one."""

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
    """A group as it is to be written."""

    offset: int
    parts: Sequence[bytes]
    """Its bytes, one part after the other. A large value is a part of its own, and is not copied."""
    sequence: int

    @property
    def data(self) -> bytes:
        """Its bytes in one piece."""
        return b"".join(self.parts)


@quick
class _Kept(NamedTuple):
    """The place of a group."""

    sequence: int
    offset: int
    size_bytes: int


class Wal:
    """Where the groups of one life go. A group keeps its place until `free`."""

    def __init__(self, life: int, size_bytes: int, *, page_bytes: int = PAGE_BYTES) -> None:
        self.life = life
        self.size_bytes = size_bytes
        self.used_bytes = 0
        """What the groups take that may not be written over."""
        self.has_room = True
        """False if the disk is short of space. The ring then grows only as far as it must."""
        self._least_bytes = size_bytes
        self._page_bytes = page_bytes
        self._at = 0
        self._kept: deque[_Kept] = deque()
        """The groups that may not be written over, the oldest first."""

    def place(self, group: WriteBatch, sequence: int, synced: int) -> Placed | None:
        """Return the group with its place; None while there is no room."""
        used_bytes = _HEAD.size + _ENTRY.size * (len(group.puts) + len(group.drops)) + group_bytes(group)
        pages = -(-used_bytes // self._page_bytes)
        size_bytes = pages * self._page_bytes
        if size_bytes * GROUPS_USUAL > self.size_bytes:
            self.size_bytes = max(self.size_bytes, self._ring_bytes(size_bytes))
        offset = self._room(size_bytes)
        if offset is None:
            return None
        self._kept.append(_Kept(sequence, offset, size_bytes))
        self.used_bytes += size_bytes
        self._at = offset + size_bytes
        return Placed(offset, encode_group(group, size_bytes, pages, self.life, sequence, synced), sequence)

    def free(self, upto: int) -> None:
        """Let groups up to sequence `upto` be written over, but for the newest of them, which proves how far it got."""
        kept = self._kept
        while len(kept) > 1 and kept[1].sequence <= upto:
            self.used_bytes -= kept.popleft().size_bytes
        self.size_bytes = self._ring_bytes(max([group.size_bytes for group in kept], default=0))

    def copy(self) -> Wal:
        """Return a log with the same groups in their places."""
        twin = copy.copy(self)
        twin._kept = self._kept.copy()
        return twin

    def _ring_bytes(self, largest_bytes: int) -> int:
        usual_bytes = min(largest_bytes * GROUPS_USUAL, self._least_bytes * GROWTH_MAX) if self.has_room else 0
        return max(self._least_bytes, usual_bytes, largest_bytes * GROUPS_MIN)

    def _room(self, size_bytes: int) -> int | None:
        begin = self._kept[0].offset if self._kept else self.size_bytes
        if self._kept and begin >= self._at:
            return self._at if self._at + size_bytes <= begin else None
        if self._at + size_bytes <= self.size_bytes:
            return self._at
        return 0 if size_bytes <= begin else None


def py_encode_group(
    group: WriteBatch, size_bytes: int, pages: int, life: int, sequence: int, synced: int
) -> list[bytes]:
    """Return `Placed.parts` of a group that takes `size_bytes` in the log."""
    parts = [_HEAD.pack(0, pages, life, sequence, synced)[_CRC_BYTES:]]
    for key, value in group.puts:
        parts += (_ENTRY.pack(len(key), len(value)), key, value)
    for key in group.drops:
        parts += (_ENTRY.pack(len(key), _DELETED), key)
    parts.append(bytes(size_bytes - _CRC_BYTES - sum(map(len, parts))))
    crc = 0
    for part in parts:
        crc = crc32(part, crc)
    joined: list[bytes] = []
    small = [crc.to_bytes(_CRC_BYTES, "little")]
    for part in parts:
        if len(part) < LARGE_BYTES:
            small.append(part)
        else:
            joined += b"".join(small), part
            small = []
    return [*joined, b"".join(small)]


encode_group = choose("records", "encode_group", py_encode_group)


# ------------------------------------------------------------------------------------------------------ after a crash


class Found(NamedTuple):
    """A whole group in a log."""

    sequence: int
    synced: int
    records: Records


def unapplied(
    path: object, data: bytes | bytearray, position: Position, page_bytes: int = PAGE_BYTES
) -> tuple[Records, int]:
    """Return what the log `data` has and the table beside it lacks, and the sequence of the newest group.

    Raises StorageError when this is not the log that belongs to the table, or a group that was durable is not in it.
    """
    found = {group.sequence: group for group in groups(data, position.life, page_bytes)}
    if max(found, default=-1) < position.applied:
        raise StorageError(
            f"{path}: this is not the write-ahead log of the records beside it: it is missing, an older copy, or that "
            f"of another replica. Restore the one that was there when the replica stopped; without it, {LOST}"
        )
    records: Records = {}
    newest = position.applied
    while newest + 1 in found:
        newest += 1
        records.update(found[newest].records)
    if newest < max(group.synced for group in found.values()):
        raise StorageError(
            f"{path}: group {newest + 1} was on this disk and is damaged, or gone. Acknowledged writes may be lost "
            f"with it, so {LOST}. Do not copy another replica's directory over it"
        )
    return records, newest


def groups(data: bytes | bytearray, life: int, page_bytes: int = PAGE_BYTES) -> Iterator[Found]:
    """Yield the whole groups of one life in a log, in any order."""
    view = memoryview(data)
    at = 0
    while at + _HEAD.size <= len(view):
        crc, pages, its_life, sequence, synced = _HEAD.unpack_from(view, at)
        end = at + pages * page_bytes
        if its_life == life and at < end <= len(view) and crc32(view[at + _CRC_BYTES : end]) == crc:
            yield Found(sequence, synced, _decode(view[at + _HEAD.size : end]))
            at = end
        else:
            at += page_bytes


def _decode(view: memoryview) -> Records:
    records: Records = {}
    at = 0
    while at + _ENTRY.size <= len(view):
        key_bytes, value_bytes = _ENTRY.unpack_from(view, at)
        if not key_bytes:
            break
        value_at = at + _ENTRY.size + key_bytes
        key = bytes(view[at + _ENTRY.size : value_at])
        at = value_at if value_bytes == _DELETED else value_at + value_bytes
        records[key] = None if value_bytes == _DELETED else bytes(view[value_at:at])
    return records
