# cython: boundscheck=False, wraparound=False
"""The compiled version of `epaxos/net/frames.py`, which has the format and the words for what is wrong."""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint16_t, uint32_t
from libc.string cimport memcpy

from crc32 cimport crc32_of

from epaxos.messages import MAX_HEADER_BYTES, encode
from epaxos.net import frames as pure

cdef enum:
    LENGTH = 4
    PREFIX = 6
    CHECKSUM = 4
    RESIDUE = 0x2144DF1C


cdef packed struct Prefix:
    uint32_t length
    uint16_t header_bytes


cdef object new_tuple = tuple.__new__  # the constructor of a NamedTuple is Python code


def encode_frame(message, bint checksum=False):
    """See `frames.py_encode_frame`."""
    cdef bytes header, raw
    header, raw = encode(message)
    if len(header) > MAX_HEADER_BYTES:
        return pure.py_encode_frame(message)
    cdef Py_ssize_t size = PREFIX + len(header) + len(raw)
    cdef bytes frame = PyBytes_FromStringAndSize(NULL, size + (CHECKSUM if checksum else 0))
    cdef char *to = PyBytes_AS_STRING(frame)
    cdef uint32_t crc
    (<Prefix *>to)[0] = Prefix(size - LENGTH, len(header))
    memcpy(to + PREFIX, PyBytes_AS_STRING(header), len(header))
    memcpy(to + PREFIX + len(header), PyBytes_AS_STRING(raw), len(raw))
    if checksum:
        crc = crc32_of(to, size, 0)
        memcpy(to + size, &crc, CHECKSUM)
    return frame


@cython.final
cdef class FrameReader:
    """See `frames.PyFrameReader`. The bytes go straight into the strings of their frame."""

    cdef Py_ssize_t max_bytes
    cdef Py_ssize_t trailer_bytes
    cdef Prefix prefix
    cdef bytes header
    cdef bytes raw
    cdef uint32_t trailer
    cdef uint32_t crc
    cdef Py_ssize_t held  # the bytes of the unfinished frame so far
    cdef readonly Py_ssize_t lacks_bytes

    def __cinit__(self, Py_ssize_t max_bytes, *, bint checksums=False):
        self.max_bytes = max_bytes
        self.trailer_bytes = CHECKSUM if checksums else 0

    @property
    def unfinished(self):
        """See `PyFrameReader.unfinished`."""
        return self.held > 0

    def feed(self, bytes data not None):
        """See `PyFrameReader.feed`."""
        cdef const char *at = PyBytes_AS_STRING(data)
        cdef const char *end = at + len(data)
        cdef list frames = []
        while at < end:
            if self.held < PREFIX:
                at = self.fill(<char *>&self.prefix, 0, PREFIX, at, end)
                if self.held < PREFIX:
                    break
                self.begin()
            at = self.fill(PyBytes_AS_STRING(self.header), PREFIX, len(self.header), at, end)
            at = self.fill(PyBytes_AS_STRING(self.raw), PREFIX + len(self.header), len(self.raw), at, end)
            at = self.fill(<char *>&self.trailer, LENGTH + self.length(), self.trailer_bytes, at, end)
            self.lacks_bytes = LENGTH + self.length() + self.trailer_bytes - self.held
            if not self.lacks_bytes:
                frames.append(self.finish())
        return frames

    cdef inline Py_ssize_t length(self) noexcept:
        return self.prefix.length

    cdef const char *fill(
        self, char *part, Py_ssize_t first, Py_ssize_t size, const char *at, const char *end
    ) except NULL:
        """Continue the part that begins at `first` in the frame, if it is its turn. Return where the input goes on."""
        cdef Py_ssize_t count = min(first + size - self.held, end - at)
        if self.held < first or count <= 0:
            return at
        memcpy(part + self.held - first, at, count)
        if self.trailer_bytes:
            self.crc = crc32_of(part + self.held - first, count, self.crc)
        self.held += count
        return at + count

    cdef int begin(self) except -1:
        """Make the strings of a frame whose prefix is complete."""
        cdef Py_ssize_t raw_bytes = LENGTH + self.length() - PREFIX - self.prefix.header_bytes
        if raw_bytes < 0 or LENGTH + self.length() > self.max_bytes:
            self.held = 0  # there are no strings to fill
            raise pure.unfit(self.prefix.length, self.prefix.header_bytes, self.max_bytes)
        self.header = PyBytes_FromStringAndSize(NULL, self.prefix.header_bytes)
        self.raw = PyBytes_FromStringAndSize(NULL, raw_bytes)
        return 0

    cdef object finish(self):
        frame, crc = new_tuple(pure.Frame, (self.header, self.raw)), self.crc
        self.header = self.raw = None
        self.held = self.crc = 0
        if self.trailer_bytes and crc != RESIDUE:
            raise pure.garbled("a frame")
        return frame
