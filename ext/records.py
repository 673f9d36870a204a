# cython: boundscheck=False, wraparound=False, cdivision=True, infer_types=True
"""The loops over the records of a write batch. `epaxos/storage/wal_format.py` has the format that they write."""

import cython

from epaxos.runtime.checksum import crc32
from epaxos.storage.interface import WriteBatch

if cython.compiled:
    from cython.cimports.epaxos._ext.raw import Octets, blank, clear, copy, cut, octets, sealed, ssize, store, u64, view
else:
    from epaxos._ext.raw import Octets, blank, clear, copy, cut, octets, sealed, ssize, store, u64, view

KEY_BYTES_MAX = 511
"""The length of the longest key that LMDB takes, and so that any store takes. A key must not be empty."""
LARGE_BYTES = 1 << 15
"""A value of at least this size is not copied into the encoded batch. Copying it would cost more than a separate system
call."""
DELETED = 0xFFFFFFFF
"""In place of the length of a value."""
VALUE_BYTES_MAX = DELETED - 4
"""The length of the longest value. The write-ahead log and LMDB have 32 bits for it, and LMDB adds a checksum."""

CRC_BYTES = cython.declare(ssize, 4)
HEAD_BYTES = cython.declare(ssize, 32)
ENTRY_BYTES = cython.declare(ssize, 6)
_KEY_BYTES_MAX = cython.declare(ssize, KEY_BYTES_MAX)  # other modules cannot import an integer of C
_VALUE_BYTES_MAX = cython.declare(ssize, VALUE_BYTES_MAX)


@cython.ccall
def check_key(key: bytes) -> None:
    """Raise ValueError if `key` is empty or longer than `KEY_BYTES_MAX`."""
    if not 0 < len(key) <= _KEY_BYTES_MAX:
        raise ValueError(f"a key of {len(key)} bytes; it must have 1 to {KEY_BYTES_MAX}")


def write_batch_bytes(batch: WriteBatch) -> int:
    """Return the size in bytes of a write batch's keys and values. Raises ValueError if one is out of bounds."""
    size_bytes: ssize = 0
    for key, value in batch.puts:
        check_key(key)
        value_bytes: ssize = len(value)
        if value_bytes > _VALUE_BYTES_MAX:
            raise ValueError(f"the record {key!r} has {value_bytes} bytes; it must have at most {VALUE_BYTES_MAX}")
        size_bytes += len(key) + value_bytes
    for key in batch.drops:
        check_key(key)
        size_bytes += len(key)
    return size_bytes


def encode_write_batch(
    batch: WriteBatch, size_bytes: ssize, pages: u64, incarnation_id: u64, sequence: u64, synced: u64
) -> list[bytes]:
    """Encode a write batch as `Placed.parts`, padded with zeros to `size_bytes`. Its keys have passed `check_key`."""
    puts = tuple(batch.puts)
    drops = tuple(batch.drops)
    key: bytes
    value: bytes
    large_bytes: ssize = LARGE_BYTES
    small_bytes: ssize = size_bytes  # all but the large values
    for _, value in puts:
        small_bytes -= len(value) if len(value) >= large_bytes else 0
    if small_bytes < HEAD_BYTES:
        raise ValueError("a write batch does not fit its pages")
    small = blank(small_bytes)
    target: Octets = octets(small)
    store(target, 4, 4, pages)
    store(target, 8, 8, incarnation_id)
    store(target, 16, 8, sequence)
    store(target, 24, 8, synced)
    at: ssize = HEAD_BYTES
    large = []
    for key, value in puts:
        at = _put(target, at, small_bytes, key, len(value), value if len(value) < large_bytes else b"")
        if len(value) >= large_bytes:
            large.append((at, value))
    for key in drops:
        at = _put(target, at, small_bytes, key, DELETED, b"")
    clear(target, at, small_bytes - at)
    store(target, 0, 4, _checksum(target, small_bytes, large))
    return _interleave(target, small_bytes, large) if large else [sealed(small)]


@cython.cfunc
def _put(target: Octets, at: ssize, end: ssize, key: bytes, value_bytes: u64, value: bytes) -> ssize:
    """Write a record at `at`, and return where it ends."""
    value_at: ssize = at + ENTRY_BYTES + len(key)
    if value_at + len(value) > end:
        raise ValueError("a write batch does not fit its pages")
    store(target, at, 2, len(key))
    store(target, at + 2, 4, value_bytes)
    copy(target, at + ENTRY_BYTES, octets(key), 0, len(key))
    copy(target, value_at, octets(value), 0, len(value))
    return value_at + len(value)


@cython.cfunc
def _checksum(small: Octets, size: ssize, large: list[tuple[int, bytes]]) -> u64:
    """Return the CRC of all after its own place, as if each large value stood at its position."""
    crc: u64 = 0
    begin: ssize = CRC_BYTES
    for end, value in large:
        crc = crc32(value, crc32(view(small, begin, end - begin), crc))
        begin = end
    return crc32(view(small, begin, size - begin), crc)


@cython.cfunc
def _interleave(small: Octets, size: ssize, large: list[tuple[int, bytes]]) -> list[bytes]:
    """Cut `small` where the large values belong."""
    parts: list[bytes] = []
    begin: ssize = 0
    for end, value in large:
        parts += cut(small, begin, end - begin), value
        begin = end
    return [*parts, cut(small, begin, size - begin)]
