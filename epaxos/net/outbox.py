"""What waits for one link: frames in order, bounded in bytes, each due a fixed delay after it was put."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

LARGE_BYTES: Final = 1 << 14
"""A frame of this size is not taken while a copy of it is on its way. Protocols repeat a message after a few round
trips. On a slow link a large one takes far longer, and its copies would crowd out everything else."""


class Outbox:
    """Closed until its link is up. What it does not take is lost: protocols send again what matters."""

    def __init__(self, *, max_bytes: int, delay_us: int = 0) -> None:
        self._max_bytes = max_bytes
        self._delay_us = delay_us
        self._frames: deque[tuple[int, bytes]] = deque()
        self._large: dict[tuple[int, bytes], int] = {}
        """The large frames that are not known to have arrived: their size and both ends -> `queued` after them."""
        self._open = False
        self._wake: Callable[[], None] = _ignore
        self.queue_bytes = 0
        """Of the frames that wait."""
        self.queued = 0
        """Frames taken in, in the life of the replica."""
        self.taken_bytes = 0
        """Of the frames that `take` gave, in the life of the replica."""
        self.dropped = 0
        """Frames not taken, in the life of the replica."""

    def open(self, wake: Callable[[], None]) -> None:
        """Take frames from now on; call `wake` when one was put."""
        self._open = True
        self._wake = wake

    def close(self) -> None:
        """Forget what waits, and take nothing."""
        self._open = False
        self.dropped += len(self._frames)
        self.queued -= len(self._frames)
        self._frames.clear()
        self._large.clear()
        self.queue_bytes = 0

    def put(self, now_us: int, frame: bytes, *, always: bool = False) -> None:
        """Queue `frame`, unless the queue is full or closed. `always`: the bound does not count for the link's own.

        Without a delay the time does not matter.
        """
        if not self._open or (self.queue_bytes + len(frame) > self._max_bytes and not always):
            self.dropped += 1
            return
        if len(frame) >= LARGE_BYTES and not always:
            ends = len(frame), frame[:256] + frame[-8:]  # the header, the name of the batch, and the checksum
            if ends in self._large:
                return
            self._large[ends] = self.queued + 1
        self._frames.append((now_us + self._delay_us if self._delay_us else 0, frame))
        self.queued += 1
        self.queue_bytes += len(frame)
        self._wake()

    def arrived(self, frames: int) -> None:
        """Take note that the peer has read all frames up to this count of `queued`."""
        self._large = {ends: number for ends, number in self._large.items() if number > frames}

    def take(self, now_us: int, max_bytes: int) -> bytes:
        """The frames that are due, as one piece of at most `max_bytes` or one frame; empty when there are none."""
        due: list[bytes] = []
        size = 0
        while self._frames and self._frames[0][0] <= now_us:
            if due and size + len(self._frames[0][1]) > max_bytes:  # joining would copy a large frame
                break
            frame = self._frames.popleft()[1]
            due.append(frame)
            size += len(frame)
        self.queue_bytes -= size
        self.taken_bytes += size
        return due[0] if len(due) == 1 else b"".join(due)

    @property
    def taken(self) -> int:
        """Frames that `take` gave, in the life of the replica."""
        return self.queued - len(self._frames)

    @property
    def due_us(self) -> int | None:
        """When the first frame is due, 0 without a delay; None when nothing waits."""
        return self._frames[0][0] if self._frames else None


def _ignore() -> None:
    """Nothing was put yet."""
