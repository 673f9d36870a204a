"""Measures the memory that this process uses and the memory that Linux allows it, and tunes glibc's allocator.

`memory_limit.py` compares these measurements with the replica's memory limit. All sizes are those of the whole process.
"""

import ctypes
import gc
import mmap
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from epaxos.runtime import system
from epaxos.runtime.unix import os

PROC: Final = Path("/proc/self")
_STATM: Final = "/proc/self/statm" if system.IS_LINUX else ""
"""Empty outside Linux, since another system may have a /proc with other contents."""
_CGROUP_FILES: Final = {"cgroup2": ("memory.max", "memory.high"), "cgroup": ("memory.limit_in_bytes",)}
"""For each cgroup file system type, the names of the files that hold a memory limit."""
BUFFER_BYTES_MAX: Final = 1 << 23
"""The allocator's mmap threshold. A larger block goes back to the system as soon as it is freed."""
SPARE_BYTES: Final = 1 << 25
"""The free memory that a replica may keep for its buffers."""
SPARE_SHARE: Final = 1 / 16
"""In a small process, `Malloc.trim` leaves at most this share of the resident memory free and unreturned."""
STACKS_BYTES: Final = 1 << 25
"""The size of four thread stacks. The stack of a thread that starts after the first trim looks like returned pages."""
COLLECTED_BLOCKS_MAX: Final = 1_000_000
"""`Pools.release` does nothing in a process with more objects than this: a collection would stop it for too long."""
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


class Sizes(NamedTuple):
    """The memory sizes of this process."""

    resident_bytes: int
    """Resident memory without file-backed pages, which the kernel reclaims when it needs them."""
    data_bytes: int
    """The size that counts against `ulimit -d`."""
    mapped_bytes: int
    """The size that counts against `ulimit -v`."""


def sizes() -> Sizes:
    """Return the current memory sizes of this process. This takes a few microseconds. Raises OSError."""
    fd = os.open(_STATM, os.O_RDONLY)
    try:
        mapped, resident, shared, _, _, data, _ = map(int, os.read(fd, 256).split())
    finally:
        os.close(fd)
    return Sizes((resident - shared) * mmap.PAGESIZE, data * mmap.PAGESIZE, mapped * mmap.PAGESIZE)


def allowed(now: Sizes) -> tuple[int, str]:
    """Return the resident bytes at which the process would be killed or refused memory, and the name of that limit."""
    bounds = [(os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE, "the machine")]
    with suppress(OSError):
        bounds += [(size_bytes, "the cgroup") for size_bytes, _ in _cgroup_limits()]
    for kind, counted_bytes, name in (
        ("RLIMIT_DATA", now.data_bytes, "`ulimit -d`"),
        ("RLIMIT_AS", now.mapped_bytes, "`ulimit -v`"),
    ):
        if (soft := system.soft_limit(kind)) is not None:
            reusable_bytes = max(0, MALLOC.returned_bytes() - STACKS_BYTES)
            bounds.append((now.resident_bytes + soft - counted_bytes + reusable_bytes, name))
    return min(bounds)


def available_bytes() -> int:
    """Return the memory that the machine and the cgroups can still give to all of their processes. Raises OSError."""
    found = re.search(rb"MemAvailable: *(\d+) kB", (PROC.parent / "meminfo").read_bytes())
    if found is None:
        raise OSError("the kernel does not report its available memory")
    bounds = [int(found[1]) << 10]
    with suppress(OSError):
        bounds += [size_bytes - _cgroup_used_bytes(folder) for size_bytes, folder in _cgroup_limits()]
    return min(bounds)


def _cgroup_used_bytes(folder: Path) -> int:
    """Return the memory of all processes in a cgroup, without the cached files that the kernel reclaims."""
    try:
        statistics = (folder / "memory.stat").read_bytes()
    except OSError:
        return 0
    version_1 = re.findall(rb"^total_(?:rss|shmem) (\d+)$", statistics, re.MULTILINE)
    return sum(map(int, version_1 or re.findall(rb"^(?:anon|shmem) (\d+)$", statistics, re.MULTILINE)))


def _cgroup_limits() -> Iterator[tuple[int, Path]]:
    """Yield the memory limits of this process's cgroup and of its ancestors, each with the folder that reports it.

    Only cgroup version 1 also reports the limits of ancestors that the process cannot see.
    """
    groups = {}
    for line in os.fsdecode((PROC / "cgroup").read_bytes()).splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or "memory" in controllers.split(","):
            groups["cgroup" if controllers else "cgroup2"] = Path(path)
    for line in os.fsdecode((PROC / "mountinfo").read_bytes()).splitlines():
        mount, _, kind = (part.split(" ") for part in line.partition(" - "))
        group = groups.get(kind[0])
        if group is None or not group.is_relative_to(mount[3]):
            continue
        own = group.relative_to(mount[3])
        for folder in (own, *own.parents):
            for name in _CGROUP_FILES[kind[0]]:
                with suppress(OSError, ValueError):  # the file is missing in this mount, or says "max"
                    yield int(Path(mount[4], folder, name).read_bytes()), Path(mount[4], folder)
        with suppress(OSError):
            statistics = Path(mount[4], own, "memory.stat").read_bytes()
            for limit in re.findall(rb"^hierarchical_memory_limit (\d+)$", statistics, re.MULTILINE):
                yield int(limit), Path(mount[4], own)


class _MallocInfo(ctypes.Structure):
    """`struct mallinfo2` of glibc."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    )


class Malloc:
    """glibc's allocator. With another C library the methods do nothing."""

    def __init__(self) -> None:
        self._libc = system.c_library()
        self._is_there = hasattr(self._libc, "mallinfo2")  # since glibc 2.33
        if self._is_there:
            self._libc.mallinfo2.restype = _MallocInfo
        self._most_used_bytes = 0
        """The highest amount of memory in use in the allocator's heap since the last trim."""
        self._least_resident_bytes = 0
        """The lowest resident size since the last trim."""
        self._untouched_bytes: int | None = None
        """The memory that was mapped and not resident before the first trim."""

    def info(self) -> _MallocInfo:
        """Return the allocator's counters. This walks its free lists."""
        return self._libc.mallinfo2() if self._is_there else _MallocInfo()

    def keep_buffers(self) -> None:
        """Make the allocator reuse freed batches and frames. Mapping each one anew costs a page fault per 4 KB."""
        if self._is_there:
            self._libc.mallopt(_M_MMAP_THRESHOLD, BUFFER_BYTES_MAX)
            self._libc.mallopt(_M_TRIM_THRESHOLD, SPARE_BYTES)

    def trim(self, tolerated_bytes: int = SPARE_BYTES) -> None:
        """Return free pages to the system if much was freed, or much became resident, since the last trim.

        The allocator's count of free memory is no guide, since it includes the pages that were returned before. If a
        burst uses those pages and frees them again between two calls, only the resident size shows that.
        """
        info = self.info()
        resident_bytes = _resident_bytes()
        self._most_used_bytes = max(self._most_used_bytes, info.uordblks)
        self._least_resident_bytes = min(self._least_resident_bytes, resident_bytes)
        spare_bytes = max(self._most_used_bytes - info.uordblks, resident_bytes - self._least_resident_bytes)
        if min(spare_bytes, info.fordblks) > min(tolerated_bytes, SPARE_SHARE * resident_bytes):
            if self._untouched_bytes is None:
                self._untouched_bytes = _absent_bytes()
            self._libc.malloc_trim(0)
            self._most_used_bytes = info.uordblks
            self._least_resident_bytes = _resident_bytes()

    def returned_bytes(self) -> int:
        """Estimate the bytes that `trim` has returned. Those bytes are still mapped, and `info` counts them as free."""
        if self._untouched_bytes is None:
            return 0
        return max(0, min(_absent_bytes() - self._untouched_bytes, int(self.info().fordblks)))


def _resident_bytes() -> int:
    try:
        return sizes().resident_bytes
    except OSError:
        return SPARE_BYTES


def _absent_bytes() -> int:
    try:
        now = sizes()
    except OSError:
        return 0
    return now.data_bytes - now.resident_bytes


MALLOC: Final = Malloc()


class Pools:
    """Python's allocator of small objects. It frees an arena of 1 MiB only when the arena's last object is gone.

    The interpreter keeps a few thousand dead tuples, lists and dictionaries for reuse. After a burst these are
    scattered over all arenas, and only a full collection frees them.
    """

    def __init__(self) -> None:
        self._most_blocks = 0
        """The highest number of objects since the last collection."""

    def release(self) -> None:
        """Run a full collection if a third of the objects have gone since the peak.

        The collection then costs about as much as the removal of those objects did.
        """
        blocks = sys.getallocatedblocks()
        self._most_blocks = max(self._most_blocks, blocks)
        if blocks < min(COLLECTED_BLOCKS_MAX, self._most_blocks * 2 // 3):
            gc.collect()
            self._most_blocks = blocks


class FreedMemory:
    """Estimates the resident memory that is free for new objects.

    Deleting scattered small values returns hardly a page to the kernel. glibc reports its free bytes, but Python's
    allocator reports only its used blocks. So the mean size of a block is measured whenever Python's pools are full.
    """

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Discard the mean block size: the pools may fill with other objects before the next measurement."""
        self._full_blocks = 0
        self._full_bytes = 0

    def measure(self, resident_bytes: int) -> int:
        """Return the estimated number of reusable bytes. This walks the lists of both allocators.

        Reusable bytes do not count against the memory limit. Deletes seldom free a whole page, so a full replica would
        otherwise go on refusing writes after them.
        """
        malloc = MALLOC.info()
        returned_bytes = MALLOC.returned_bytes()
        pool_bytes = max(0, resident_bytes + returned_bytes - malloc.arena - malloc.hblkhd)
        blocks = max(1, sys.getallocatedblocks())
        if blocks >= self._full_blocks or pool_bytes > self._full_bytes * 1.05:
            self._full_blocks = blocks
            self._full_bytes = pool_bytes
        return int(
            malloc.fordblks - returned_bytes + max(0, pool_bytes - self._full_bytes * blocks // self._full_blocks)
        )
