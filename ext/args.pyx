# cython: boundscheck=False, wraparound=False
"""The compiled codec of arguments. `epaxos/kv/commands/operations.py` has the pure-Python fallback."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint32_t
from libc.string cimport memcpy

from layout cimport load_u32, store_u32


def pack_args(args):
    """See `operations.py_pack_args`."""
    cdef list listed = [each if type(each) is bytes else bytes(memoryview(each)) for each in args]
    cdef Py_ssize_t size = 0
    cdef bytes arg
    for arg in listed:
        size += 4 + len(arg)
    cdef bytes packed = PyBytes_FromStringAndSize(NULL, size)
    cdef unsigned char *to = <unsigned char *>PyBytes_AS_STRING(packed)
    for arg in listed:
        store_u32(to, <uint32_t>len(arg))
        memcpy(to + 4, PyBytes_AS_STRING(arg), len(arg))
        to += 4 + len(arg)
    return packed


def unpack_args(bytes packed not None):
    """See `operations.py_unpack_args`."""
    cdef const unsigned char *at = packed
    cdef size_t left = len(packed), size
    cdef list args = []
    while left:
        if left < 4 or load_u32(at) > left - 4:
            return None
        size = load_u32(at)
        args.append(PyBytes_FromStringAndSize(<const char *>at + 4, size))
        at += 4 + size
        left -= 4 + size
    return args
