"""Text output that never waits for its reader.

`write` only queues, and a thread writes to the descriptor. A non-blocking descriptor would affect every process that
shares the terminal or the pipe. Text is dropped and counted if the queue is full.
"""

import atexit
import io
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TextIO

from epaxos.runtime import system, threads

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

QUEUE_BYTES: Final = 1 << 20
"""The most text that waits for a reader."""
GRACE_S: Final = 1.0
"""The longest time for which the end of the process waits for a reader."""


class Outlet(io.TextIOWrapper):
    """A text stream that writes to a duplicate of another stream's descriptor. That stream stays open."""

    def __init__(self, out: TextIO) -> None:
        """Raises OSError if `out` has no descriptor."""
        fd = os.dup(out.fileno())
        with suppress(OSError, ValueError):
            out.flush()
        self._queue = _Queue(fd)
        super().__init__(self._queue, encoding="utf-8", errors="backslashreplace", write_through=True)
        _open.add(self)

    @property
    def dropped(self) -> int:
        """The number of lines that were not written."""
        return self._queue.dropped

    def announce(self, notice: Callable[[int], str]) -> None:
        """Write `notice(lines)` in place of dropped lines. `notice` is called in another thread."""
        self._queue.notice = notice

    def drain(self, within_s: float = GRACE_S) -> None:
        """Return when everything is written, or after `within_s`."""
        self._queue.drain(within_s)

    def finish(self, within_s: float = GRACE_S) -> None:
        """Drain and close the stream, and wait for its thread. A paused reader may keep the thread alive."""
        self.drain(within_s)
        self.close()
        self._queue.join(within_s)


def unwaited(out: TextIO | None) -> TextIO:
    """Return an `Outlet` to the descriptor of `out`, or `out` itself if it has no descriptor.

    `sys.stderr` is None in a process that was started without one. Text for it is dropped.
    """
    if out is None:
        return io.StringIO()
    if isinstance(out, Outlet):
        return out
    try:
        return Outlet(out)
    except OSError, ValueError:
        return out


class _Queue(io.RawIOBase):
    """Queues text for the descriptor `fd`, which it owns, and runs the thread that writes the text."""

    name = "<outlet>"

    def __init__(self, fd: int) -> None:
        self.dropped = 0
        self.notice: Callable[[int], str] = "{} lines dropped\n".format
        self._fd = fd
        self._terminal = os.isatty(fd)
        self._waiting: deque[bytes | int] = deque()
        """Each item is text, or the number of lines that were dropped at that place."""
        self._waiting_bytes = 0
        self._writing = False
        self._ended = False
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return self._terminal

    def fileno(self) -> int:
        return self._fd

    def write(self, data: ReadableBuffer) -> int:
        text = bytes(data)
        with self._changed:
            self._start()
            if self._waiting_bytes + len(text) <= QUEUE_BYTES:
                self._waiting.append(text)
                self._waiting_bytes += len(text)
            else:
                lines = _lines(text)
                self.dropped += lines
                last = self._waiting[-1] if self._waiting else None
                if isinstance(last, int):
                    self._waiting[-1] = last + lines
                else:
                    self._waiting.append(lines)
            self._changed.notify_all()
        return len(text)

    def drain(self, within_s: float) -> None:
        with self._changed:
            if self._waiting and not self._ended:
                self._start()
            self._changed.wait_for(lambda: not self._waiting and not self._writing, within_s)

    def join(self, within_s: float) -> None:
        """Return when the thread has ended, or after `within_s`."""
        if self._thread is not None:
            threads.join(self._thread, within_s)

    def close(self) -> None:
        """End the thread once everything is written, and close the descriptor. Returns at once."""
        if not self.closed:
            super().close()
            with self._changed:
                self._ended = True
                self._changed.notify_all()
                if self._thread is None:
                    os.close(self._fd)

    def _start(self) -> None:
        if self._thread is None:
            with threads.unless_refused():  # the text then waits for the next attempt
                self._thread = threads.start("epaxos-output", self._run)

    def _run(self) -> None:
        missed = 0
        """The number of lines that were dropped since the last written line."""
        while (item := self._next()) is not None:
            if isinstance(item, int):
                missed += item
            if missed and self._written(self.notice(missed).encode()):
                missed = 0
            if isinstance(item, bytes) and not self._written(item):
                missed += _lines(item)
                self.dropped += _lines(item)
        os.close(self._fd)

    def _next(self) -> bytes | int | None:
        with self._changed:
            self._writing = False
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._waiting or self._ended)
            if not self._waiting:
                return None
            self._writing = True
            item = self._waiting.popleft()
            if isinstance(item, bytes):
                self._waiting_bytes -= len(item)
            return item

    def _written(self, text: bytes) -> bool:
        """Write all of `text`, however long that takes. Return False if the descriptor takes nothing more."""
        left = memoryview(text)
        while left:
            try:
                left = left[os.write(self._fd, left) :]
            except BlockingIOError:  # another process made the shared descriptor non-blocking
                system.wait_ready(self._fd, to_write=True)
            except OSError:
                return False
        return True


def _lines(text: bytes) -> int:
    return max(text.count(b"\n"), 1)


_open: Final[weakref.WeakSet[Outlet]] = weakref.WeakSet()


@atexit.register
def _drain_all() -> None:
    for outlet in list(_open):
        outlet.drain()
