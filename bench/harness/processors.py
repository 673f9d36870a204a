"""The load of this machine's CPUs. If they have no time left, latencies contain the wait for them."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from epaxos.runtime import system
from epaxos.runtime.unix import os

_STAT: Final = Path("/proc/stat")
_IDLE: Final = (3, 4)
"""The positions of the idle counters of a processor: idle, and waiting for a disk."""
_COUNTED: Final = 8
"""The number of counters to add up. Those of guests follow and are part of them."""


class Spent(NamedTuple):
    """The time of all processors since the machine started, in the kernel's ticks."""

    busy: int
    all: int


def spent() -> Spent | None:
    """Return the time up to now, or None if the kernel does not tell."""
    try:
        ticks = [int(word) for word in _STAT.read_text().partition("\n")[0].split()[1:]][:_COUNTED]
    except OSError, ValueError:
        return None
    idle = sum(ticks[each] for each in _IDLE)
    return Spent(sum(ticks) - idle, sum(ticks))


def busy_share(before: Spent | None, after: Spent | None) -> float | None:
    """Return the busy share between two moments, or None if the kernel did not tell or no time has passed."""
    if before is None or after is None or after.all == before.all:
        return None
    return (after.busy - before.busy) / (after.all - before.all)


def allowed() -> list[int]:
    """Return the processors on which this process may run. Only Linux tells."""
    return sorted(os.sched_getaffinity(0))


class MainThread(NamedTuple):
    """How long the main thread of a process has run, and how long it has waited for a CPU."""

    ran_s: float = 0.0
    queued_s: float = 0.0

    def since(self, before: MainThread) -> MainThread:
        """Return the times since an earlier reading."""
        return MainThread(self.ran_s - before.ran_s, self.queued_s - before.queued_s)


def main_thread(pid: int) -> MainThread:
    """Return the times up to now. They are 0 if the kernel does not tell."""
    try:
        ran_ns, queued_ns, _ = map(int, Path(f"/proc/{pid}/schedstat").read_text(encoding="ascii").split())
    except OSError, ValueError:
        return MainThread()
    return MainThread(ran_ns / 1e9, queued_ns / 1e9)


def pin(pid: int, processors: Iterable[int]) -> None:
    """Let all threads of a process run on these processors only. Threads and processes that it starts do the same."""
    system.demand("pinning a process")
    allowed = set(processors)
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(ProcessLookupError):  # it has ended
            os.sched_setaffinity(int(thread.name), allowed)


def used_s(pids: Iterable[int]) -> float | None:
    """Return the CPU seconds of these processes, or None if the kernel does not tell or one has ended."""
    ticks = 0
    for pid in pids:
        try:
            fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
        except OSError:
            return None
        ticks += int(fields[11]) + int(fields[12])
    return ticks / int(os.sysconf("SC_CLK_TCK"))
