"""Frames: how messages stand one behind the other on a link. Pure: bytes in, frames out.

::

    u32 length | u16 header length | header | raw          (little-endian; `length` counts what is behind it)

The header is the CBOR array of a message and `raw` the batch it carries (`messages.py`). A frame without a header is
the link's own: `raw` is then `u8 kind | u64 token`. By `PING` and `PONG` a link measures its round trip, and notices
that the other end has gone. `REACHED` says how far the sender's disk has got, `AGREED` which cluster version it has
agreed to (`PeerRecord`), and `CLOCK` what its wall clock shows, in microseconds since 1970. Only a peer whose hello
says the first two of itself is sent them. Frames begin behind the handshake (`peers/hello.py`).

A peer that knows cluster version 3 is also sent `IN_USE`, the cluster version that the sender uses, and
`MEMORY_FULL`, which is 1 while the sender is at its memory limit. `EPOCH` says that the sender has entered an epoch:
all later messages on the link belong to it. `REPORT` is followed by a CBOR map in place of a token (`peers/report.py`).

If both hellos have a checksum, each frame is followed by its CRC-32 (u32). TCP's own sum has 16 bits, and a proxy
computes it anew. A flipped bit that it misses would be stored with a sound checksum, and served.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from epaxos.accel import choose
from epaxos.checksum import crc32
from epaxos.errors import ProtocolError
from epaxos.messages import MAX_HEADER_BYTES, Message, encode

PREFIX: Final = struct.Struct("<IH")
LENGTH_BYTES: Final = 4
CHECKSUM_BYTES: Final = 4
_RESIDUE: Final = 0x2144DF1C
"""The CRC-32 of any bytes that end with the CRC-32 of the rest."""
_PIECE_BYTES_MIN: Final = 1024
_CONTROL: Final = struct.Struct("<BQ")

PING: Final = 1
PONG: Final = 2
REACHED: Final = 3
AGREED: Final = 4
CLOCK: Final = 5
IN_USE: Final = 6
MEMORY_FULL: Final = 7
EPOCH: Final = 8
REPORT: Final = b"\x09"
LATER_SINCE: Final = 3
"""A release whose newest cluster version is lower breaks the link at a kind above `CLOCK`."""


class Frame(NamedTuple):
    """One frame, taken apart. An empty header means that `raw` is the link's own (`control`)."""

    header: bytes
    raw: bytes


class Control(NamedTuple):
    """A frame of the link's own. A `PONG` repeats the token of the `PING` it answers."""

    kind: int
    token: int


def py_encode_frame(message: Message, checksum: bool = False) -> bytes:
    """The frame of `message`, the same for every peer. Raises ValueError when its header is longer than the format."""
    header, raw = encode(message)
    if len(header) > MAX_HEADER_BYTES:
        raise ValueError(f"{type(message).__name__} needs a header of {len(header)} bytes; {MAX_HEADER_BYTES} fit")
    frame = PREFIX.pack(PREFIX.size - LENGTH_BYTES + len(header) + len(raw), len(header)) + header + raw
    return with_checksum(frame) if checksum else frame


def encode_control(kind: int, token: int) -> bytes:
    """A frame of the link's own."""
    return PREFIX.pack(PREFIX.size - LENGTH_BYTES + _CONTROL.size, 0) + _CONTROL.pack(kind, token)


def encode_report(report: bytes) -> bytes:
    """The frame of an encoded report."""
    return PREFIX.pack(PREFIX.size - LENGTH_BYTES + len(REPORT) + len(report), 0) + REPORT + report


def with_checksum(data: bytes) -> bytes:
    """Return `data`, followed by its checksum."""
    return data + crc32(data).to_bytes(CHECKSUM_BYTES, "little")


def verify(data: bytes | memoryview, what: str) -> None:
    """Raise ProtocolError unless `data` is a result of `with_checksum`."""
    if crc32(data) != _RESIDUE:
        raise garbled(what)


def garbled(what: str) -> ProtocolError:
    """Return the error for a wrong checksum."""
    return ProtocolError(f"{what} fails its checksum: the network, a proxy or faulty memory has changed it")


def unfit(length: int, header_bytes: int, max_bytes: int) -> ProtocolError:
    """Return the error for a frame that is too long, or too short for its header."""
    return ProtocolError(f"a frame of {length} bytes with a header of {header_bytes}; {max_bytes} are allowed")


def control(frame: Frame) -> Control:
    """What `frame`, which has no header, says. Raises ProtocolError."""
    if len(frame.raw) != _CONTROL.size:
        raise ProtocolError(f"a link frame of {len(frame.raw)} bytes, not {_CONTROL.size}")
    found = Control(*_CONTROL.unpack(frame.raw))
    if found.kind not in (PING, PONG, REACHED, AGREED, CLOCK, IN_USE, MEMORY_FULL, EPOCH):
        raise ProtocolError(f"link frame of unknown kind {found.kind}")
    return found


class PyFrameReader:
    """Cuts a stream of bytes into frames. Holds at most one unfinished frame of `max_bytes`."""

    def __init__(self, max_bytes: int, *, checksums: bool = False) -> None:
        self._trailer_bytes = CHECKSUM_BYTES if checksums else 0
        self._max_bytes = max_bytes
        self._pieces: list[bytes] = []
        self.lacks_bytes = 0
        """The rest of the unfinished frame, if its length is known."""

    def feed(self, data: bytes) -> list[Frame]:
        """Take what was received; return the frames that it completes.

        Raises ProtocolError for a frame longer than the bound, as soon as its length is read, and for one whose
        header does not fit it or whose checksum is wrong. Nothing is to be fed after that.
        """
        if self._pieces:  # a large frame comes in many pieces, and is copied once
            if len(self._pieces[-1]) < _PIECE_BYTES_MIN:
                self._pieces[-1] += data
            else:
                self._pieces.append(data)
            self.lacks_bytes = max(0, self.lacks_bytes - len(data))
            if self.lacks_bytes:
                return []
            data, self._pieces = b"".join(self._pieces), []
        frames: list[Frame] = []
        at = 0
        while len(data) - at >= PREFIX.size:
            length, header_bytes = self._prefix(data, at)
            end = at + LENGTH_BYTES + length
            after = end + self._trailer_bytes
            if after > len(data):
                self.lacks_bytes = after - len(data)
                break
            if after > end:
                verify(memoryview(data)[at:after], "a frame")
            middle = at + PREFIX.size + header_bytes
            frames.append(Frame(data[at + PREFIX.size : middle], data[middle:end]))
            at = after
        if at < len(data):
            self._pieces.append(data[at:])
        return frames

    def _prefix(self, data: bytes, at: int) -> tuple[int, int]:
        length, header_bytes = PREFIX.unpack_from(data, at)
        if not PREFIX.size - LENGTH_BYTES + header_bytes <= length <= self._max_bytes - LENGTH_BYTES:
            raise unfit(length, header_bytes, self._max_bytes)
        return length, header_bytes

    @property
    def unfinished(self) -> bool:
        """Would the end of the stream here cut a frame in two?"""
        return bool(self._pieces)


encode_frame = choose("frames", "encode_frame", py_encode_frame)
FrameReader = choose("frames", "FrameReader", PyFrameReader)
