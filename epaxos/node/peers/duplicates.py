"""Copies of the bytes of a lossy link, which travel by the idle direction of the pair's other connection.

A lost TCP segment holds back all later bytes of its connection for more than a round trip. But a pair of replicas has
two connections, and on each only pongs go back. So while the link's meter asks for it, a sender repeats its writes
there, each with its offset in the stream. The receiver takes every byte from whichever connection brings it first. It
so reads the same stream as without copies, and no protocol knows of them.

`Outbound` has the `Copier` of its stream, and `Inbound` the `Merger`. Neither does I/O.
"""

from typing import Final, Protocol as Interface

from epaxos.net.frames import Copy

BUDGET_BYTES: Final = 32 << 10
"""The most bytes that are copied between two pongs. So copies add at most 64 KiB a second to a busy link."""


class OtherConnection(Interface):
    """The connection that a peer has dialed, as the one that this replica has dialed sees it."""

    @property
    def unsent_bytes(self) -> int:
        """The bytes that wait to go back on it."""

    def send_copy(self, copy: Copy) -> None:
        """Send the peer a copy of bytes of this replica's stream, unless too many wait."""

    def take_copy(self, copy: Copy) -> None:
        """Receive a copy of bytes of the peer's stream."""


class Copier:
    """Makes the copies of one stream, within the budget."""

    def __init__(self) -> None:
        self._stream: int | None = None
        self._room_bytes = 0

    def on_pong(self, token: int) -> None:
        """Renew the budget. The token of the first ping names the stream, and its pong shows that the peer has it."""
        if self._stream is None:
            self._stream = token
        self._room_bytes = BUDGET_BYTES

    def copy(self, offset: int, data: bytes) -> Copy | None:
        """Return the copy of the bytes at this offset of the stream, or None if they exceed the budget."""
        if self._stream is None or len(data) > self._room_bytes:
            return None
        self._room_bytes -= len(data)
        return Copy(self._stream, offset, data)


class Merger:
    """Joins one stream with its copies. Its methods return each byte once, and in order."""

    def __init__(self) -> None:
        self._stream: int | None = None
        self._offset = 0
        """The number of bytes that have been returned."""
        self._ahead_bytes = 0
        """How many of them only a copy has brought so far."""

    def on_ping(self, token: int) -> None:
        """Learn the name of the stream. It keeps out the copies of an earlier or a later connection."""
        if self._stream is None:
            self._stream = token

    def new_in_stream(self, data: bytes) -> bytes:
        """Return those of the stream's next bytes that no copy has brought."""
        if self._ahead_bytes:
            known_bytes = min(self._ahead_bytes, len(data))
            self._ahead_bytes -= known_bytes
            data = data[known_bytes:]
        self._offset += len(data)
        return data

    def new_in_copy(self, copy: Copy) -> bytes:
        """Return the bytes of a copy that come next. One that would leave a gap is of no use."""
        if copy.stream != self._stream or copy.offset > self._offset:
            return b""
        data = copy.data[self._offset - copy.offset :]
        self._offset += len(data)
        self._ahead_bytes += len(data)
        return data
