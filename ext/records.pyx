# cython: boundscheck=False, wraparound=False, cdivision=True
"""The compiled versions of `records.py_write_batch_bytes` and `wal.py_encode_write_batch` in `epaxos/storage/`."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint16_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset

from crc32 cimport crc32_of

cdef enum:
    KEY_BYTES_MAX = 511
    LARGE_BYTES = 1 << 15

cdef uint32_t DELETED = 0xFFFFFFFFU


cdef packed struct Head:
    uint32_t crc
    uint32_t pages
    uint64_t incarnation_id
    uint64_t sequence
    uint64_t synced


cdef packed struct Entry:
    uint16_t key_bytes
    uint32_t value_bytes


cdef inline Py_ssize_t key_size(bytes key) except -1:
    if not 0 < len(key) <= KEY_BYTES_MAX:
        from epaxos.storage.records import check_key

        check_key(key)
    return len(key)


cdef Py_ssize_t records_size(tuple puts, tuple drops) except -1:
    cdef Py_ssize_t size = 0
    cdef bytes key, value
    for key, value in puts:
        size += key_size(key) + len(value)
    for key in drops:
        size += key_size(key)
    return size


def write_batch_bytes(batch):
    """See `records.py_write_batch_bytes`."""
    return records_size(tuple(batch.puts), tuple(batch.drops))


cdef inline char *put(char *to, bytes data) noexcept:
    memcpy(to, PyBytes_AS_STRING(data), len(data))
    return to + len(data)


cdef inline bint is_large(bytes value) noexcept:
    return len(value) >= LARGE_BYTES


def encode_write_batch(
    batch, Py_ssize_t size, uint32_t pages, uint64_t incarnation_id, uint64_t sequence, uint64_t synced
):
    """See `wal.py_encode_write_batch`."""
    cdef tuple puts = tuple(batch.puts), drops = tuple(batch.drops)
    cdef Py_ssize_t used = sizeof(Head) + sizeof(Entry) * (len(puts) + len(drops)) + records_size(puts, drops)
    if size < used:
        raise ValueError(f"a group of {used} bytes does not fit {size}")
    cdef bytes key, value
    cdef Py_ssize_t small_size = size
    for _, value in puts:
        small_size -= len(value) if is_large(value) else 0
    cdef bytes small = PyBytes_FromStringAndSize(NULL, small_size)  # all but the large values
    cdef char *start = PyBytes_AS_STRING(small)
    cdef char *summed = start + sizeof(uint32_t)
    cdef char *to = start + sizeof(Head)
    cdef uint32_t crc = 0
    cdef list large = []
    (<Head *>start)[0] = Head(0, pages, incarnation_id, sequence, synced)
    for key, value in puts:
        (<Entry *>to)[0] = Entry(len(key), len(value))
        to = put(to + sizeof(Entry), key)
        if is_large(value):
            crc = crc32_of(PyBytes_AS_STRING(value), len(value), crc32_of(summed, to - summed, crc))
            summed = to
            large.append((to - start, value))
        else:
            to = put(to, value)
    for key in drops:
        (<Entry *>to)[0] = Entry(len(key), DELETED)
        to = put(to + sizeof(Entry), key)
    memset(to, 0, size - used)
    (<Head *>start).crc = crc32_of(summed, start + small_size - summed, crc)
    return interleave(small, large)


cdef list interleave(bytes small, list large):
    """Cut `small` where the large values belong."""
    cdef list parts = []
    begin = 0
    for end, value in large:
        parts += small[begin:end], value
        begin = end
    parts.append(small[begin:] if begin else small)
    return parts
