"""Duplicates the bytes of a lossy link on the idle direction of the pair's other connection.

A lost TCP segment holds back all later bytes of its connection for more than a round trip. But a pair of replicas has
two connections, and on each only pongs go back. So while the link's meter says that it is lossy, a sender repeats its
writes on that idle way, each with its offset in the stream. The receiver takes every byte from whichever connection
brings it first. So it reads the same stream as without duplicates, and no protocol knows of them.

`Outbound` has the `Duplicator` of its stream, and `Inbound` the `Merger`. Neither does I/O.
"""

from typing import Final, Protocol as Interface

from epaxos.net.frames import Duplicate

BUDGET_BYTES: Final = 32 << 10
"""The most bytes that are duplicated between two pongs. So duplicates add at most 64 KiB a second to a busy link."""


class OtherConnection(Interface):
    """The part of a peer's `Inbound` connection that the `Outbound` connection to that peer uses."""

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes that wait to be sent back on this connection."""

    def send_duplicate(self, duplicate: Duplicate) -> None:
        """Send the peer a duplicate of bytes of this replica's stream, unless too many bytes wait."""

    def take_duplicate(self, duplicate: Duplicate) -> None:
        """Receive a duplicate of bytes of the peer's stream."""


class Duplicator:
    """Makes the duplicates of one stream, within `BUDGET_BYTES`."""

    def __init__(self) -> None:
        self._stream: int | None = None
        self._room_bytes = 0

    def on_pong(self, token: int) -> None:
        """Renew the budget. The first ping's token is the stream's id, and its pong shows that the peer knows it."""
        if self._stream is None:
            self._stream = token
        self._room_bytes = BUDGET_BYTES

    def duplicate(self, offset: int, data: bytes) -> Duplicate | None:
        """Return a duplicate of the bytes at this offset of the stream, or None if they exceed the budget."""
        if self._stream is None or len(data) > self._room_bytes:
            return None
        self._room_bytes -= len(data)
        return Duplicate(self._stream, offset, data)


class Merger:
    """Merges one stream with its duplicates. Its methods return each byte once, and in order."""

    def __init__(self) -> None:
        self._stream: int | None = None
        self._offset = 0
        """The number of bytes that have been returned."""
        self._ahead_bytes = 0
        """How many of those bytes have so far come only as duplicates."""

    def on_ping(self, token: int) -> None:
        """Learn the stream's id from the first ping, to ignore duplicates of an earlier or a later connection."""
        if self._stream is None:
            self._stream = token

    def new_in_stream(self, data: bytes) -> bytes:
        """Take the stream's next bytes, and return those that have not already come as duplicates."""
        if self._ahead_bytes:
            known_bytes = min(self._ahead_bytes, len(data))
            self._ahead_bytes -= known_bytes
            data = data[known_bytes:]
        self._offset += len(data)
        return data

    def new_in_duplicate(self, duplicate: Duplicate) -> bytes:
        """Return the new bytes of a duplicate. A duplicate that would leave a gap is ignored."""
        if duplicate.stream != self._stream or duplicate.offset > self._offset:
            return b""
        data = duplicate.data[self._offset - duplicate.offset :]
        self._offset += len(data)
        self._ahead_bytes += len(data)
        return data
