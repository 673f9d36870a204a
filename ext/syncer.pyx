# cython: boundscheck=False, wraparound=False
"""The compiled version of `PureWorker` in `epaxos/storage/syncer.py`. It works without the interpreter lock."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_CheckExact, PyBytes_GET_SIZE
from libc.errno cimport EINTR, EIO, errno
from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport free, realloc
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec
from posix.types cimport off_t
from posix.unistd cimport write


cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_mutex_t:
        pass
    ctypedef struct pthread_cond_t:
        pass
    int pthread_mutex_init(pthread_mutex_t *, void *)
    int pthread_mutex_destroy(pthread_mutex_t *)
    int pthread_mutex_lock(pthread_mutex_t *)
    int pthread_mutex_unlock(pthread_mutex_t *)
    int pthread_cond_init(pthread_cond_t *, void *)
    int pthread_cond_destroy(pthread_cond_t *)
    int pthread_cond_wait(pthread_cond_t *, pthread_mutex_t *)
    int pthread_cond_signal(pthread_cond_t *)


cdef extern from "<unistd.h>" nogil:
    ssize_t pwrite(int, const void *, size_t, off_t)
    int fdatasync(int)


cdef enum:
    WRITE_BYTES = 1 << 16  # as in syncer.py


cdef struct Write:
    const char *data
    size_t size
    off_t offset


cdef struct Queue:
    Write *writes
    size_t count
    size_t whole  # the calls of `write` that they belong to
    size_t room


cdef int64_t now_us() noexcept nogil:
    cdef timespec now
    clock_gettime(CLOCK_MONOTONIC, &now)
    return <int64_t> now.tv_sec * 1000000 + now.tv_nsec // 1000


cdef class Worker:
    """See `Worker` in `epaxos/storage/syncer.py`."""

    cdef int _fd
    cdef int _wake_fd
    cdef pthread_mutex_t _lock
    cdef pthread_cond_t _changed
    cdef Queue _queue
    cdef bint _ending
    cdef uint64_t _synced
    cdef uint64_t _syncs
    cdef int64_t _max_sync_us
    cdef int _error

    def __cinit__(self, int fd, int wake_fd):
        self._fd = fd
        self._wake_fd = wake_fd
        pthread_mutex_init(&self._lock, NULL)
        pthread_cond_init(&self._changed, NULL)

    def __dealloc__(self):
        pthread_cond_destroy(&self._changed)
        pthread_mutex_destroy(&self._lock)
        free(self._queue.writes)

    def write(self, off_t offset, tuple parts not None):
        cdef Write *grown
        cdef size_t room
        cdef bint full = False
        cdef Write *one
        for part in parts:  # nothing may raise under the lock
            if not PyBytes_CheckExact(part):
                raise TypeError(f"a part of a write is bytes, not {type(part).__name__}")
        pthread_mutex_lock(&self._lock)
        if self._queue.count + len(parts) > self._queue.room:
            room = 2 * self._queue.room + len(parts) + 64
            grown = <Write *> realloc(self._queue.writes, room * sizeof(Write))
            if grown == NULL:
                full = True
            else:
                self._queue.writes = grown
                self._queue.room = room
        if not full:
            for part in parts:
                one = &self._queue.writes[self._queue.count]
                one[0] = Write(PyBytes_AS_STRING(part), PyBytes_GET_SIZE(part), offset)
                offset += one.size
                self._queue.count += 1
            self._queue.whole += 1
        pthread_mutex_unlock(&self._lock)
        pthread_cond_signal(&self._changed)  # after the lock, which the thread takes when it wakes
        if full:
            raise MemoryError("the queue of writes cannot grow")

    def end(self):
        pthread_mutex_lock(&self._lock)
        self._ending = True
        pthread_mutex_unlock(&self._lock)
        pthread_cond_signal(&self._changed)

    def progress(self):
        cdef uint64_t synced, syncs
        cdef int64_t max_sync_us
        cdef int error
        pthread_mutex_lock(&self._lock)  # a tuple made under it may collect garbage, and so run any Python code
        synced, syncs, max_sync_us, error = self._synced, self._syncs, self._max_sync_us, self._error
        pthread_mutex_unlock(&self._lock)
        return synced, syncs, max_sync_us, error

    def run(self):
        with nogil:
            self._run()

    cdef void _run(self) noexcept nogil:
        cdef Queue taken
        cdef uint64_t one = 1
        cdef int64_t took_us
        cdef int error = 0
        taken.writes = NULL
        taken.count = taken.whole = taken.room = 0
        while error == 0:
            pthread_mutex_lock(&self._lock)
            while self._queue.count == 0 and not self._ending:
                pthread_cond_wait(&self._changed, &self._lock)
            taken, self._queue = self._queue, taken
            pthread_mutex_unlock(&self._lock)
            if taken.count == 0:
                break
            took_us = now_us()
            error = self._sync(&taken)
            took_us = now_us() - took_us
            self._count(taken.whole, took_us, error)
            taken.count = taken.whole = 0
            if error == 0:
                write(self._wake_fd, &one, sizeof(one))
        free(taken.writes)

    cdef void _count(self, size_t writes, int64_t took_us, int error) noexcept nogil:
        """Take note of a sync."""
        pthread_mutex_lock(&self._lock)
        self._error = error
        if error == 0:
            self._synced += writes
            self._syncs += 1
            self._max_sync_us = max(self._max_sync_us, took_us)
        pthread_mutex_unlock(&self._lock)

    cdef int _sync(self, Queue *taken) noexcept nogil:
        """Write everything, then sync once. The error number, or 0."""
        cdef size_t at
        cdef ssize_t written
        cdef Write one
        for at in range(taken.count):
            one = taken.writes[at]
            while one.size:
                written = pwrite(self._fd, one.data, min(one.size, <size_t>WRITE_BYTES), one.offset)
                if written < 0:
                    if errno == EINTR:
                        continue
                    return errno
                if written == 0:
                    return EIO
                one.data += written
                one.size -= written
                one.offset += written
        if fdatasync(self._fd) < 0:
            return errno
        return 0
