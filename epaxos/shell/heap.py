"""How much memory this process uses, and how much Linux lets it have."""

from __future__ import annotations

import ctypes
import mmap
import os
import resource
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

PROC: Final = Path("/proc/self")
_CGROUP_FILES: Final = {"cgroup2": ("memory.max", "memory.high"), "cgroup": ("memory.limit_in_bytes",)}
"""File system type -> the files with a limit."""


class Sizes(NamedTuple):
    """The sizes of this process."""

    resident_bytes: int
    """Without the pages of files, which the kernel takes back when it needs them."""
    data_bytes: int
    """What counts for `ulimit -d`."""
    mapped_bytes: int
    """What counts for `ulimit -v`."""


def sizes() -> Sizes:
    """Measure them, in a few microseconds. Raises OSError."""
    fd = os.open("/proc/self/statm", os.O_RDONLY)
    try:
        mapped, resident, shared, _, _, data, _ = (int(pages) * mmap.PAGESIZE for pages in os.read(fd, 256).split())
    finally:
        os.close(fd)
    return Sizes(resident - shared, data, mapped)


def allowed(now: Sizes) -> tuple[int, str]:
    """Return the resident size at which the process would be killed or refused memory, and what sets it."""
    bounds = [(os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE, "the machine")]
    with suppress(OSError):
        bounds += [(size_bytes, "the cgroup") for size_bytes in _cgroup_limits()]
    for kind, counted_bytes, name in (
        (resource.RLIMIT_DATA, now.data_bytes, "`ulimit -d`"),
        (resource.RLIMIT_AS, now.mapped_bytes, "`ulimit -v`"),
    ):
        soft, _ = resource.getrlimit(kind)
        if soft != resource.RLIM_INFINITY:
            bounds.append((now.resident_bytes + soft - counted_bytes, name))
    return min(bounds)


def _cgroup_limits() -> Iterator[int]:
    """Yield the limits of this process's cgroup and of all visible ones above it, in either version."""
    groups = {}
    for line in os.fsdecode((PROC / "cgroup").read_bytes()).splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or "memory" in controllers.split(","):
            groups["cgroup" if controllers else "cgroup2"] = Path(path)
    for line in os.fsdecode((PROC / "mountinfo").read_bytes()).splitlines():
        mount, _, system = (part.split(" ") for part in line.partition(" - "))
        group = groups.get(system[0])
        if group is None or not group.is_relative_to(mount[3]):
            continue
        own = group.relative_to(mount[3])
        for folder in (own, *own.parents):
            for name in _CGROUP_FILES[system[0]]:
                with suppress(OSError, ValueError):  # another controller's mount, or "max"
                    yield int(Path(mount[4], folder, name).read_bytes())


class _MallocInfo(ctypes.Structure):
    """`struct mallinfo2` of glibc."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    )


class FreedMemory:
    """Estimates the resident memory that is free for new objects.

    Deleting scattered small values returns hardly a page to the kernel. glibc says how much it has free. Python's
    allocator says only how many blocks are in use, so their mean size is taken whenever its pools are full.
    """

    def __init__(self) -> None:
        self._mallinfo = getattr(ctypes.CDLL(None), "mallinfo2", None)  # since glibc 2.33
        if self._mallinfo is not None:
            self._mallinfo.restype = _MallocInfo
        self.forget()

    def forget(self) -> None:
        """Forget the mean size: the pools may fill with other objects before the next measurement."""
        self._full_blocks = 0
        self._full_bytes = 0

    def measure(self, resident_bytes: int) -> int:
        """Return the bytes. This walks the lists of both allocators."""
        malloc = _MallocInfo() if self._mallinfo is None else self._mallinfo()
        pool_bytes = max(0, resident_bytes - malloc.arena - malloc.hblkhd)
        blocks = max(1, sys.getallocatedblocks())
        if blocks >= self._full_blocks or pool_bytes > self._full_bytes * 1.05:
            self._full_blocks, self._full_bytes = blocks, pool_bytes
        return int(malloc.fordblks + max(0, pool_bytes - self._full_bytes * blocks // self._full_blocks))
