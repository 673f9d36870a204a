# cython: boundscheck=False, wraparound=False, cdivision=True, infer_types=True
"""Writes and reads the frames of messages. `epaxos/net/frames.py` has their format, and the control frames."""

from typing import Any, NamedTuple

import cython

from epaxos import messages
from epaxos.errors import ProtocolError
from epaxos.messages import Message, encode
from epaxos.runtime.checksum import crc32

if cython.compiled:
    from cython.cimports.epaxos._ext.raw import Octets, blank, copy, load, named, octets, sealed, ssize, store, view
else:
    from epaxos._ext.raw import Octets, blank, copy, load, named, octets, sealed, ssize, store, view

LENGTH_BYTES = cython.declare(ssize, 4)
PREFIX_BYTES = cython.declare(ssize, 6)
CHECKSUM_BYTES = cython.declare(ssize, 4)
MAX_HEADER_BYTES = cython.declare(ssize, messages.MAX_HEADER_BYTES)


class Frame(NamedTuple):
    """A received frame, split into its header and its payload. An empty header marks a control frame."""

    header: bytes
    raw: bytes


def garbled(what: str) -> ProtocolError:
    """Return the error for a wrong checksum."""
    return ProtocolError(f"{what} fails its checksum: the network, a proxy or faulty memory has changed it")


def encode_frame(message: Message, checksum: cython.bint = False) -> bytes:
    """Return the frame of `message`, which is the same for every peer. Raises ValueError if its header is too long."""
    header: bytes
    raw: bytes
    header, raw = encode(message)
    if len(header) > MAX_HEADER_BYTES:
        raise ValueError(f"{type(message).__name__} needs a header of {len(header)} bytes; {MAX_HEADER_BYTES} fit")
    size: ssize = PREFIX_BYTES + len(header) + len(raw)
    frame = blank(size + (CHECKSUM_BYTES if checksum else 0))
    target: Octets = octets(frame)
    store(target, 0, 4, size - LENGTH_BYTES)
    store(target, 4, 2, len(header))
    copy(target, PREFIX_BYTES, octets(header), 0, len(header))
    copy(target, PREFIX_BYTES + len(header), octets(raw), 0, len(raw))
    if checksum:
        store(target, size, 4, crc32(view(target, 0, size)))
    return sealed(frame)


@cython.final
@cython.cclass
class FrameReader:
    """Cuts a stream of bytes into frames. Holds at most one unfinished frame of `max_bytes`.

    The bytes go straight into the parts of their frame, so a large one that comes in many pieces is copied once.
    """

    # The number of bytes that the unfinished frame still lacks, or 0 if there is none or its length is unknown.
    lacks_bytes = cython.declare(ssize, visibility="readonly")
    _max_bytes: ssize
    _held: ssize  # the bytes of the unfinished frame so far
    _prefix: Any  # its parts, from `blank`
    _header: Any
    _raw: Any
    _checksum: Any

    def __init__(self, max_bytes: ssize, *, checksums: cython.bint = False) -> None:
        self.lacks_bytes = 0
        self._max_bytes = max_bytes
        self._held = 0
        self._prefix = blank(PREFIX_BYTES)
        self._header = self._raw = None
        self._checksum = blank(CHECKSUM_BYTES if checksums else 0)

    @property
    def unfinished(self) -> bool:
        """True if the bytes fed so far end inside a frame."""
        return self._held > 0

    def feed(self, data: bytes) -> list[Frame]:
        """Add received bytes, and return the frames that they complete.

        Raises ProtocolError for a frame longer than `max_bytes`, as soon as its length is read, and for one whose
        header does not fit it or whose checksum is wrong. The reader must not be used after that.
        """
        frames = []
        at: ssize = 0
        while at < len(data):
            if self._held < PREFIX_BYTES:
                at += self._fill(self._prefix, 0, data, at)
                if self._held < PREFIX_BYTES:
                    break
                self._begin()
            raw_at: ssize = PREFIX_BYTES + len(self._header)
            checksum_at: ssize = raw_at + len(self._raw)
            at += self._fill(self._header, PREFIX_BYTES, data, at)
            at += self._fill(self._raw, raw_at, data, at)
            at += self._fill(self._checksum, checksum_at, data, at)
            self.lacks_bytes = checksum_at + len(self._checksum) - self._held
            if not self.lacks_bytes:
                frames.append(self._finish())
        return frames

    @cython.cfunc
    @cython.exceptval(-1)
    def _fill(self, part: Any, part_at: ssize, data: bytes, at: ssize) -> ssize:
        """Continue the part that begins at `part_at` in the frame, if it is its turn. Return the bytes taken."""
        size: ssize = min(part_at + len(part) - self._held, len(data) - at)
        if size <= 0:
            return 0
        copy(octets(part), self._held - part_at, octets(data), at, size)
        self._held += size
        return size

    @cython.cfunc
    def _begin(self) -> None:
        """Make the parts of a frame whose prefix is complete."""
        length: ssize = load(octets(self._prefix), 0, 4)
        header_bytes: ssize = load(octets(self._prefix), 4, 2)
        raw_bytes: ssize = LENGTH_BYTES + length - PREFIX_BYTES - header_bytes
        if raw_bytes < 0 or LENGTH_BYTES + length > self._max_bytes:
            found = f"a frame of {length} bytes with a header of {header_bytes}"
            raise ProtocolError(f"{found}; {self._max_bytes} are allowed")
        self._header = blank(header_bytes)
        self._raw = blank(raw_bytes)

    @cython.cfunc
    def _finish(self) -> Frame:
        header = sealed(self._header)
        raw = sealed(self._raw)
        self._header = self._raw = None
        self._held = 0
        if self._checksum:
            crc = crc32(header, crc32(self._prefix))
            if (crc32(raw, crc) if raw else crc) != load(octets(self._checksum), 0, 4):
                raise garbled("a frame")
        return named(Frame, (header, raw))
