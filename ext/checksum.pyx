# cython: boundscheck=False, wraparound=False
"""The compiled twin of `epaxos/checksum.py`. Its CRC-32 uses carry-less multiplication if the processor has it."""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport uint8_t, uint32_t, uint64_t

from crc32 cimport crc32_of


def crc32(data, uint32_t value=0, /):
    """See `zlib.crc32`."""
    cdef Py_buffer view
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        return crc32_of(view.buf, view.len, value)
    finally:
        PyBuffer_Release(&view)


cdef enum:
    ADLER_MODULUS = 65521


def byte_sums(list texts not None, bytes high not None, bytes low not None):
    """See `epaxos.checksum.py_byte_sums`."""
    if len(high) != 256 or len(low) != 256:
        raise ValueError("translation table must be 256 characters long")
    cdef bytearray sums = bytearray(4 * len(texts))
    cdef uint8_t *out = sums
    cdef bytes text
    for text in texts:
        put_sum(out, text, len(text), low)
        put_sum(out + 2, text, len(text), high)
        out += 4
    return bytes(sums)


cdef inline void put_sum(uint8_t *out, const uint8_t *text, Py_ssize_t size, const uint8_t *table) noexcept nogil:
    cdef uint64_t total = 1
    cdef Py_ssize_t at
    for at in range(size):
        total += table[text[at]]
    total %= ADLER_MODULUS
    out[0] = total & 0xFF
    out[1] = total >> 8
