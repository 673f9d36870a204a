"""The send queue of one connection: frames in order, bounded in bytes, each due a fixed delay after it was put.

Each `Peer` has an outbox, which `node/peers/links.py` fills and `node/peers/connections.py` drains. An outbox never
blocks and never reorders. It drops the frames that it cannot take, and the protocols retransmit. The delay is 0 unless
a longer link is emulated.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

LARGE_BYTES: Final = 1 << 14
"""A frame of at least this size is not queued while an equal frame is in transit. Protocols repeat a message after a
few round trips. On a slow link a large frame takes far longer, so its repeats would crowd out everything else."""


class Outbox:
    """A bounded queue of frames. It is closed while its connection is down, and then drops every frame."""

    def __init__(self, *, max_bytes: int, delay_us: int = 0) -> None:
        self._max_bytes = max_bytes
        self.delay_us = delay_us
        self._frames: deque[bytes] = deque()
        self._dues_us: deque[int] = deque()
        """The monotonic time at which each queued frame is due. It is empty without a delay."""
        self._large: dict[tuple[int, bytes], int] = {}
        """The large frames that are not known to have arrived. The key is a frame's size with its first and last bytes,
        and the value is `queued` just after the frame was put."""
        self._open = False
        self._wake: Callable[[], None] = _ignore
        self.queue_bytes = 0
        """The total size of the queued frames."""
        self.queued = 0
        """The number of frames accepted since the outbox was created, without those that `close` discarded."""
        self.taken_bytes = 0
        """The total size of the frames that `take` has returned since the outbox was created."""
        self.dropped = 0
        """The number of frames lost since the outbox was created, because it was full or closed."""

    def open(self, wake: Callable[[], None]) -> None:
        """Accept frames from now on, and call `wake` after each one is queued."""
        self._open = True
        self._wake = wake

    def close(self) -> None:
        """Discard the queued frames, and accept none until `open`."""
        self._open = False
        self.dropped += len(self._frames)
        self.queued -= len(self._frames)
        self._frames.clear()
        self._dues_us.clear()
        self._large.clear()
        self.queue_bytes = 0

    def put(self, now_us: int, frame: bytes, *, always: bool = False) -> None:
        """Queue `frame`, unless the outbox is full or closed. Control frames pass `always`, which lifts the size limit.

        The outbox also takes one frame that exceeds the whole limit: the batch of a replica with higher limits.
        `now_us` matters only if the outbox has a delay.
        """
        size = len(frame)
        needed_bytes = size if size <= self._max_bytes else 0
        if not self._open or (self.queue_bytes + needed_bytes > self._max_bytes and not always):
            self.dropped += 1
            return
        if size >= LARGE_BYTES and not always:
            ends = size, frame[:256] + frame[-8:]  # the header, the name of the batch, and the checksum
            if ends in self._large:
                return
            self._large[ends] = self.queued + 1
        self._frames.append(frame)
        if self.delay_us:
            self._dues_us.append(now_us + self.delay_us)
        self.queued += 1
        self.queue_bytes += size
        self._wake()

    def arrived(self, frames: int) -> None:
        """Record that the peer has read all frames up to this value of `queued`. They may then be repeated."""
        self._large = {ends: number for ends, number in self._large.items() if number > frames}

    def take(self, now_us: int, max_bytes: int) -> bytes:
        """Remove and join the frames that are due, up to `max_bytes`. A larger frame is returned alone."""
        if self.delay_us or self.queue_bytes > max_bytes:
            due = self._take_some(now_us, max_bytes)
        else:
            due, self._frames = self._frames, deque()
        size = len(data := b"".join(due))  # a single frame is not copied
        self.queue_bytes -= size
        self.taken_bytes += size
        return data

    def _take_some(self, now_us: int, max_bytes: int) -> deque[bytes]:
        due = deque[bytes]()
        frames, dues_us, size = self._frames, self._dues_us, 0
        while frames and not (dues_us and dues_us[0] > now_us) and not (due and size + len(frames[0]) > max_bytes):
            due.append(frames.popleft())
            size += len(due[-1])
            if dues_us:
                dues_us.popleft()
        return due

    @property
    def taken(self) -> int:
        """The number of frames that `take` has returned since the outbox was created."""
        return self.queued - len(self._frames)

    @property
    def due_us(self) -> int | None:
        """The monotonic time at which the first frame is due: 0 without a delay, and None if the outbox is empty."""
        return next(iter(self._dues_us), 0) if self._frames else None


def _ignore() -> None:
    """Do nothing. This is the wake callback before the first `open`."""
