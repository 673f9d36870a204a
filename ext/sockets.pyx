# cython: boundscheck=False, wraparound=False
"""The compiled version of `epaxos/net/sockets.py`."""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.errno cimport errno

import os


cdef extern from "<sys/socket.h>" nogil:
    const int MSG_NOSIGNAL
    ssize_t recv(int fd, void *to, size_t size, int flags)
    ssize_t send(int fd, const void *data, size_t size, int flags)


cdef enum:
    SHORT_BYTES = 1 << 16  # such a read goes through the stack: most bring far less, and need no large allocation


cdef object failure(int number):
    return OSError(number, os.strerror(number))


cdef object read(int fd, Py_ssize_t most):
    cdef char data[SHORT_BYTES]
    cdef ssize_t size
    cdef int error
    if most > SHORT_BYTES:
        try:
            return os.read(fd, most)
        except OSError as caught:
            return failure(caught.errno)
    with nogil:
        size = recv(fd, data, most, 0)
        error = errno
    return failure(error) if size < 0 else PyBytes_FromStringAndSize(data, size)


cdef object write(int fd, data):
    cdef Py_buffer view
    cdef ssize_t size
    cdef int error
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    with nogil:
        size = send(fd, view.buf, view.len, MSG_NOSIGNAL)
        error = errno
    PyBuffer_Release(&view)
    return failure(error) if size < 0 else size


def read_each(sockets):
    """See `sockets.py_read_each`."""
    return [read(socket.fd, socket.endpoint.read_bytes) for socket in sockets]


def write_each(sockets):
    """See `sockets.py_write_each`."""
    return [write(socket.fd, socket.unsent) for socket in sockets]
