# cython: boundscheck=False, wraparound=False
"""`zlib.crc32`, several times as fast on processors with carry-less multiplication."""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport uint32_t

from crc32 cimport crc32_of


def crc32(data, uint32_t value=0, /):
    """See `zlib.crc32`."""
    cdef Py_buffer view
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        return crc32_of(view.buf, view.len, value)
    finally:
        PyBuffer_Release(&view)
