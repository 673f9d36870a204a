"""Huge pages for the first arenas of Python's allocator. `epaxos/cli/__init__.py` says why, and has the fallback."""

from libc.stdint cimport uintptr_t
from posix.mman cimport MAP_ANONYMOUS, MAP_FAILED, MAP_PRIVATE, PROT_READ, PROT_WRITE, madvise, mmap


cdef extern from "<sys/mman.h>":
    const int MADV_HUGEPAGE

cdef extern from "Python.h":
    ctypedef struct PyObjectArenaAllocator:
        void *ctx
        void *(*alloc)(void *ctx, size_t size) noexcept nogil
        void (*free)(void *ctx, void *memory, size_t size) noexcept nogil

    void PyObject_GetArenaAllocator(PyObjectArenaAllocator *allocator)
    void PyObject_SetArenaAllocator(PyObjectArenaAllocator *allocator)

cdef enum:
    HUGE_PAGE_BYTES = 2 << 20
    RESERVED_BYTES = 16 << 20
    ARENA_BYTES_MIN = 256 << 10  # smaller requests are for the frames of calls, which come and go

cdef PyObjectArenaAllocator usual
cdef char *unused = NULL
cdef char *end = NULL


cdef void *allocate(void *context, size_t size) noexcept nogil:
    global unused
    if size < ARENA_BYTES_MIN or size > <size_t>(end - unused):
        return usual.alloc(context, size)
    unused += size
    return unused - size


def use_huge_pages():
    """See `cli.py_use_huge_pages`."""
    global unused, end
    cdef PyObjectArenaAllocator own
    if end != NULL:
        return
    cdef void *memory = mmap(
        NULL, RESERVED_BYTES + HUGE_PAGE_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0
    )
    if memory == MAP_FAILED:
        return
    unused = <char *>memory + (-<uintptr_t>memory & (HUGE_PAGE_BYTES - 1))
    end = unused + RESERVED_BYTES
    madvise(unused, RESERVED_BYTES, MADV_HUGEPAGE)  # a kernel that refuses gives usual pages
    PyObject_GetArenaAllocator(&usual)
    own = usual  # it frees with `munmap`, which suits these arenas too
    own.alloc = allocate
    PyObject_SetArenaAllocator(&own)
