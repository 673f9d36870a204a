"""Fails a test that hangs, and says where its threads and its tasks of trio wait. `conftest.py` watches every test.

A busy machine must not fail a healthy test. So the time in which the test or one of its processes waits for a processor
does not count. It uses a timer and no thread, since some tests count threads, and others fork.
"""

import contextlib
import os
import signal
import sys
import threading
import traceback
from collections.abc import Iterator
from pathlib import Path
from time import monotonic
from types import FrameType
from unittest.mock import patch

import pytest
import trio
from trio._core._wakeup_socketpair import WakeupSocketpair
from trio.testing import MockClock

TICKS = 25
"""How often it looks within the limit."""
CHILDRENS_SHARE = 0.1
"""The part of the time that counts while a child process computes. A slow machine stretches such work the most."""

_WATCHES: list[_Watch] = []
_SET_WAKEUP_FD = signal.set_wakeup_fd
_CLOSE_WAKEUP = WakeupSocketpair.close


class Hung(BaseException):
    """It ends the test. No `except Exception` catches it, and Hypothesis does not run the example again."""


@contextlib.contextmanager
def watched(limit_s: float) -> Iterator[None]:
    """Fail the block once it has had `limit_s` for itself."""
    _WATCHES.append(watch := _Watch(limit_s))
    before = signal.signal(signal.SIGALRM, watch.tick)
    signal.setitimer(signal.ITIMER_REAL, limit_s / TICKS, limit_s / TICKS)
    try:
        with patch("signal.set_wakeup_fd", _set_wakeup_fd), patch.object(WakeupSocketpair, "close", _close_wakeup):
            yield
    except BaseException:
        if not watch.report:
            raise
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        _WATCHES.pop()
    if watch.report:
        raise pytest.fail.Exception(watch.report, pytrace=False) from None


def note_progress() -> None:
    """Let the limit begin anew. A generator that has finished a case does not hang."""
    for watch in _WATCHES:
        watch.used_s = 0.0


class _Watch:
    def __init__(self, limit_s: float) -> None:
        self.report = ""
        self._limit_s = limit_s
        self.used_s = 0.0
        self._is_looking = False
        self._looked_s = monotonic()
        self._times: dict[Path, tuple[float, float]] | None = None
        self._clean_up_s = max(limit_s / 5, 1)
        """The test's own time after the report. `Hung` may then hit trio's loop, which breaks later runs."""

    def tick(self, _: int, frame: FrameType | None) -> None:
        """On a busy machine a look can outlast a tick. Nested looks would pile up, and count the same time twice."""
        if not self._is_looking:
            self._is_looking = True
            try:
                self._look(frame)
            finally:
                self._is_looking = False

    def _look(self, frame: FrameType | None) -> None:
        if self.report:
            if self._count() >= self._limit_s + self._clean_up_s:
                for pid in _children(os.getpid()):  # `Popen.__exit__` would wait for them
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                raise Hung
        elif sys.gettrace() is None and self._count() >= self._limit_s:  # no debugger, and no coverage
            self.report = "\n".join((f"the test hangs: it has had {self._limit_s:g} s", *_places(frame)))
            if not _is_in_trio():
                raise Hung
            trio.lowlevel.current_trio_token().run_sync_soon(_raise_hung)  # trio then cancels all tasks

    def _count(self) -> float:
        """Add the time since the last look, less what the test has spent in a queue or waiting for a child's work."""
        before, self._times = self._times, _times()
        passed_s, self._looked_s = monotonic() - self._looked_s, monotonic()
        if before is None:
            passed_s = self._limit_s / TICKS
        queued_s = working_s = 0.0
        for thread, (ran_s, waited_s) in self._times.items() if before is not None else ():
            ran_before_s, waited_before_s = before.get(thread, (0, 0))
            queued_s += waited_s - waited_before_s
            working_s += ran_s - ran_before_s if thread.parts[2] != str(os.getpid()) else 0
        own_s = max(0, passed_s - queued_s)
        self.used_s += own_s - (1 - CHILDRENS_SHARE) * min(own_s, working_s)
        return self.used_s


def _is_in_trio() -> bool:
    with contextlib.suppress(RuntimeError):
        return trio.lowlevel.current_trio_token() is not None
    return False


def _set_wakeup_fd(fd: int, **options: bool) -> int:
    """Let no tick wake a run in virtual time. It would add a task to one moment, and shift the seeded order."""
    if _is_in_trio() and isinstance(trio.lowlevel.current_clock(), MockClock):
        return -1
    return _SET_WAKEUP_FD(fd, **options)


def _close_wakeup(pair: WakeupSocketpair) -> None:
    """trio closes its wakeup file before it withdraws it. A tick between the two would fail the test."""
    if pair.old_wakeup_fd is not None:
        signal.set_wakeup_fd(pair.old_wakeup_fd)
    _CLOSE_WAKEUP(pair)


def _raise_hung() -> None:
    raise Hung


def _threads(pid: int) -> list[Path]:
    with contextlib.suppress(OSError):
        return list(Path(f"/proc/{pid}/task").iterdir())
    return []


def _children(pid: int) -> Iterator[int]:
    """Yield all descendants of a process."""
    for thread in _threads(pid):
        with contextlib.suppress(OSError):
            for child in map(int, (thread / "children").read_text().split()):
                yield from (child, *_children(child))


def _times() -> dict[Path, tuple[float, float]]:
    """Return how long each thread of this process and its descendants has run, and has waited for a processor."""
    times = {}
    for pid in os.getpid(), *_children(os.getpid()):
        for thread in _threads(pid):
            with contextlib.suppress(OSError, ValueError):
                ran_ns, waited_ns, _ = map(int, (thread / "schedstat").read_text().split())
                times[thread] = ran_ns / 1e9, waited_ns / 1e9
    return times


def _places(frame: FrameType | None) -> Iterator[str]:
    frames = sys._current_frames() | {threading.get_ident(): frame}
    for thread in threading.enumerate():
        if thread.ident in frames:
            yield _stack(f"thread {thread.name}", traceback.extract_stack(frames[thread.ident]))
    tasks = [trio.lowlevel.current_root_task()] if _is_in_trio() else []
    stacks: dict[str, None] = {}  # a thousand clients may wait in one place
    for task in tasks:
        tasks += (child for nursery in task.child_nurseries for child in nursery.child_tasks)
        stacks[_stack(f"task {task.name}", traceback.StackSummary.extract(task.iter_await_frames()))] = None
    yield from filter(None, stacks)
    for pid in _children(os.getpid()):
        with contextlib.suppress(OSError):
            yield f"process {pid}: " + Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")


def _stack(title: str, stack: traceback.StackSummary) -> str:
    """Show the frames that are not of pytest or trio, or nothing if there are none."""
    hidden = ("/_pytest/", "/pluggy/", "/pytest_trio/", "/trio/", "/xdist/", "/execnet/", "/contextlib.py", "<frozen")
    shown = [each for each in stack if not any(part in each.filename for part in hidden)]
    return "".join((f"{title}:\n", *traceback.format_list(shown))) if shown else ""
