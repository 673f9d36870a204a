# cython: boundscheck=False, wraparound=False, cdivision=True
"""The compiled version of `epaxos/runtime/cbor.py`, for integers, byte strings, booleans, None and arrays of them.

Messages and records consist of these. Everything else, and everything malformed, goes to the Python fallback, which
also has the words for what is wrong. Text is written here too, for the calls of replicated objects.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_CheckExact, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.list cimport PyList_New, PyList_SET_ITEM
from cpython.ref cimport Py_INCREF
from libc.stdint cimport int64_t, uint8_t, uint64_t

from buffer cimport Buffer, buffer_append, buffer_extend, buffer_free, buffer_init

from epaxos.runtime import cbor as pure

cdef extern from "Python.h":
    int64_t PyLong_AsLongLongAndOverflow(object value, int *overflow) except? -1

cdef enum:
    # The three upper bits of a head.
    POSITIVE = 0x00
    NEGATIVE = 0x20
    BYTES = 0x40
    TEXT = 0x60
    ARRAY = 0x80
    FALSE = 0xF4
    TRUE = 0xF5
    NULL_ = 0xF6

    ITEMS_MAX = 1 << 16  # of an array; longer ones are read by the pure-Python fallback

cdef int MAX_DEPTH = pure.MAX_DEPTH


class _Other(Exception):
    """The pure-Python fallback has to do it."""


# ------------------------------------------------------------------------------------------------------------ writing


cdef int head(Buffer *out, uint8_t kind, uint64_t value) except -1:
    """A head in its shortest form."""
    cdef int size = 0 if value < 24 else 1 if value < 1 << 8 else 2 if value < 1 << 16 else 4 if value >> 32 == 0 else 8
    cdef unsigned char *to = buffer_extend(out, 1 + size)
    if size == 0:
        to[0] = kind | value
        return 0
    to[0] = kind | (24 if size == 1 else 25 if size == 2 else 26 if size == 4 else 27)
    while size:
        to[size] = value & 0xFF
        value >>= 8
        size -= 1
    return 0


cdef int write(Buffer *out, object value, int depth) except -1:
    cdef int overflow = 0
    cdef int64_t number
    if value is None:
        return buffer_append(out, b"\xf6", 1)
    if value is True:
        return buffer_append(out, b"\xf5", 1)
    if value is False:
        return buffer_append(out, b"\xf4", 1)
    if type(value) is int:
        number = PyLong_AsLongLongAndOverflow(value, &overflow)
        if overflow:
            raise _Other
        return head(out, NEGATIVE, <uint64_t>(-1 - number)) if number < 0 else head(out, POSITIVE, number)
    if PyBytes_CheckExact(value):
        head(out, BYTES, PyBytes_GET_SIZE(value))
        return buffer_append(out, PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value))
    if type(value) is str:
        value = (<str>value).encode()
        head(out, TEXT, PyBytes_GET_SIZE(value))
        return buffer_append(out, PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value))
    if not isinstance(value, (tuple, list)) or depth == 0:
        raise _Other
    head(out, ARRAY, len(value))
    for item in value:
        write(out, item, depth - 1)
    return 0


def dumps(value) -> bytes:
    """See `epaxos.runtime.cbor.py_dumps`."""
    cdef Buffer out
    buffer_init(&out)
    try:
        write(&out, value, 64)
        return PyBytes_FromStringAndSize(<const char *>out.data, out.size)
    except _Other:
        return pure.py_dumps(value)
    finally:
        buffer_free(&out)


# ------------------------------------------------------------------------------------------------------------ reading


cdef struct Reader:
    const unsigned char *at
    const unsigned char *end


cdef uint64_t length(Reader *reader, uint8_t first) except? 0:
    """The number in a head whose first byte has been read, if it has its shortest form."""
    cdef int size, i
    cdef uint64_t value = 0
    first &= 0x1F
    if first < 24:
        return first
    if first > 27:
        raise _Other
    size = 1 << (first - 24)
    if reader.end - reader.at < size:
        raise _Other
    for i in range(size):
        value = value << 8 | reader.at[i]
    reader.at += size
    if value < (24 if size == 1 else <uint64_t>1 << 4 * size):
        raise _Other
    return value


cdef object read(Reader *reader, int depth):
    cdef uint8_t first, kind
    cdef uint64_t value, i
    cdef list items
    if reader.at == reader.end:
        raise _Other
    first = reader.at[0]
    reader.at += 1
    if first == NULL_:
        return None
    if first == TRUE:
        return True
    if first == FALSE:
        return False
    kind = first & 0xE0
    if kind != POSITIVE and kind != NEGATIVE and kind != BYTES and kind != ARRAY:
        raise _Other
    value = length(reader, first)
    if kind == POSITIVE:
        return value
    if kind == NEGATIVE:
        return -1 - <object>value
    if value > <uint64_t>(reader.end - reader.at):  # an item has at least a byte
        raise _Other
    if kind == BYTES:
        reader.at += value
        return PyBytes_FromStringAndSize(<const char *>reader.at - value, value)
    if depth == 0 or value > ITEMS_MAX:
        raise _Other
    items = PyList_New(value)
    for i in range(value):
        item = read(reader, depth - 1)
        Py_INCREF(item)
        PyList_SET_ITEM(items, i, item)
    return items


def loads(bytes data not None):
    """See `epaxos.runtime.cbor.py_loads`."""
    cdef Reader reader
    reader.at = <const unsigned char *>PyBytes_AS_STRING(data)
    reader.end = reader.at + PyBytes_GET_SIZE(data)
    try:
        value = read(&reader, MAX_DEPTH)
        if reader.at == reader.end:
            return value
    except _Other:
        pass
    return pure.py_loads(data)
