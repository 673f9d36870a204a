"""A memory of its own for each replica of a virtual cluster.

All replicas share one process. So the allocators' counters are read around each call of a replica's machine, and the
replica's `MemoryLimit` sees the sum of its own calls. Nothing here uses the store's estimates. The buffers of links and
clients, and the gaps of the allocator, are not counted.
"""

import gc
import sys
import tracemalloc
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from itertools import islice
from types import SimpleNamespace
from unittest import mock

import trio

from epaxos.command import operations
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import Kv
from epaxos.node.health import heap, memory_limit

MIB = 1 << 20
EMPTY_BYTES = 1 * MIB
"""The memory of a replica without data."""
NAME_BYTES = 60
"""The memory of a key in the conflict index, which is not part of the machine."""
BLOCK_BYTES = 48
"""The mean size of the small objects of a store. Python's allocator tells only their number."""
_TRACED = frozenset((Op.EVAL, Op.EXEC))
"""These may need far more memory than they leave."""
_MALLOC = heap.Malloc()
_OWN = ContextVar("machine")


def _allocated_bytes():
    info = _MALLOC.info()
    return info.uordblks + info.hblkhd + BLOCK_BYTES * sys.getallocatedblocks()


class MeteredKv(Kv):
    """A store that knows its memory. Make it in the task of its replica."""

    def __init__(self, allowed_bytes):
        super().__init__()
        self.allowed_bytes = allowed_bytes
        self.count_names = lambda: 0
        self.excess_bytes = 0
        """The most that it has needed beyond `allowed_bytes`. The system would have ended the replica."""
        self._held_bytes = 0
        _OWN.set(self)

    @property
    def resident_bytes(self):
        return EMPTY_BYTES + self._held_bytes + NAME_BYTES * self.count_names() + self._running_bytes()

    def _running_bytes(self):
        return 0

    @contextmanager
    def _measured(self, *, with_peak=False):
        """Count what the block allocates and frees. It adds to the yielded list what it hands over to others.

        The peak needs `tracemalloc`, which is slow. Without it, only the end of the block counts.
        """
        handed_over = []
        gc.collect(0)  # a script would otherwise collect the garbage of others
        resident_bytes = self.resident_bytes
        before_bytes = _allocated_bytes()
        self._running_bytes = lambda: _allocated_bytes() - before_bytes
        if with_peak:
            tracemalloc.start()
        try:
            yield handed_over
        finally:
            _, peak_bytes = tracemalloc.get_traced_memory()
            tracemalloc.stop()
            added_bytes = self._running_bytes()
            del self._running_bytes
            self._held_bytes += added_bytes - sum(map(len, handed_over))
            needed_bytes = resident_bytes + max(peak_bytes, added_bytes)
            self.excess_bytes = max(self.excess_bytes, needed_bytes - self.allowed_bytes)

    def apply_batch(self, batch, spans):
        with self._measured(with_peak=not _TRACED.isdisjoint(operations(batch.packed))) as replies:
            replies += super().apply_batch(batch, spans)
        return replies

    def freeze(self):
        with self._measured():
            return _MeteredFrozen(super().freeze(), self._measured)


class _MeteredFrozen:
    def __init__(self, frozen, measured):
        self._frozen = frozen
        self._measured = measured
        self.digest = frozen.digest

    def __iter__(self):
        chunks = iter(self._frozen)
        try:
            while True:
                with self._measured() as taken:
                    taken.append(b"".join(islice(chunks, 16)))  # a measurement costs more than a chunk
                if not taken[0]:
                    return
                yield taken[0]
        finally:
            with self._measured():
                del chunks


@contextmanager
def metering():
    """Let each `MemoryLimit` measure the `MeteredKv` of its task, before every turn and in virtual time."""
    clock = SimpleNamespace(monotonic=trio.current_time, thread_time=float)
    allocator = SimpleNamespace(trim=lambda *_: None, returned_bytes=int, keep_buffers=lambda: None)
    with ExitStack() as stack:
        for owner, name, value in (
            (heap, "sizes", lambda: heap.Sizes(_OWN.get().resident_bytes, 0, 0)),
            (heap, "allowed", lambda sizes: (_OWN.get().allowed_bytes, "the cgroup")),
            (heap, "MALLOC", allocator),
            (heap.FreedMemory, "measure", lambda *_: 0),
            (memory_limit, "time", clock),
            (memory_limit, "MEASURE_EVERY_S", 0),
        ):
            stack.enter_context(mock.patch.object(owner, name, value))
        gc.disable()
        stack.callback(gc.enable)
        yield
