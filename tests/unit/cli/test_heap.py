"""The process of a replica gives freed memory back."""

import ctypes
import subprocess
import sys

import pytest

BEGINNING = """
from epaxos.cli.replica import _be_a_replica
from epaxos.node.health.heap import MALLOC, FreedMemory, Pools, sizes

_be_a_replica()
bytes(1 << 24)  # the C library learns from this one to keep smaller blocks
before = sizes().resident_bytes
"""
LARGE_BLOCKS = """
kept = []
for count in 400, 400, 80:  # the later bursts reuse returned pages, so the allocator has no more free than before
    blocks = [b"x" * (250_000 + size) for size in range(count)]
    full = sizes().resident_bytes
    kept.append(blocks[-1])  # no heap can shrink below it
    del blocks
    MALLOC.trim()
    assert FreedMemory().measure(sizes().resident_bytes) < 20e6, "returned pages must not count as free and resident"
"""
SMALL_OBJECTS = """
pools = Pools()
objects = [(number, number) for number in range(500_000)]
full = sizes().resident_bytes
pools.release()
del objects[::500]  # the interpreter keeps the first dead tuples for reuse
del objects
pools.release()
MALLOC.trim()
"""


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "mallinfo2"), reason="this C library has no such options")
@pytest.mark.parametrize("burst", [LARGE_BLOCKS, SMALL_OBJECTS], ids=["large blocks", "small objects"])
def test_freed_memory_goes_back_to_the_system(burst: str) -> None:
    program = f"{BEGINNING}{burst}print(full - before, sizes().resident_bytes - before)"
    printed = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True).stdout
    taken_bytes, kept_bytes = map(int, printed.split())
    assert taken_bytes > 15e6 > 3 * kept_bytes


NEAR_THE_LIMIT = """
import io, mmap
from epaxos.node.observe.logger import Log
from epaxos.node.health.memory_limit import MemoryLimit, Pressure

blocks = [b"x" * (250_000 + size) for size in range(600)]
del blocks[:100]
MALLOC.trim()
stack = mmap.mmap(-1, 1 << 24, mmap.MAP_PRIVATE)  # as of a new thread: it looks like returned memory
del blocks[:24]  # too little for another trim
MALLOC.trim()
limit = MemoryLimit(sizes().resident_bytes - 2_000_000, Log("CA", out=io.StringIO()), has_default=True)
limit.look()
assert limit.pressure is Pressure.LOW, limit.advice
"""


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "mallinfo2"), reason="this C library has no such options")
def test_freed_memory_does_not_keep_a_replica_full() -> None:
    subprocess.run([sys.executable, "-c", BEGINNING + NEAR_THE_LIMIT], check=True)
