"""The real store on a small file system, for whole replicas in virtual time. Pages, fragments and ENOSPC are real."""

import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import trio

from epaxos.runtime import system
from epaxos.runtime.signal import Signal
from epaxos.storage.interface import LiveStore
from epaxos.storage.records import write_batch_bytes
from epaxos.storage.wal_store import WalStore
from epaxos.testing.virtual.disk import VirtualDisk

MIB = 1 << 20
WAL_BYTES = 6 * MIB
"""The write-ahead log, as the manual counts it."""
SYNC_S = 0.002


class SteppedStore(LiveStore):
    """A `WalStore` whose threads work only while virtual time stands still, so that a seed repeats.

    A store that meets ENOSPC fails, and does not wait. The free space is reported one sync late, since a real commit
    takes time.
    """

    def __init__(self, real):
        self.real = real
        real._table.gives_up.set()
        self._free_space = real.free_space
        self._waiting = []
        self._written = Signal()

    def write(self, batch):
        self._waiting.append(batch)
        self._written.set()

    async def moved(self):
        while not self._waiting and self.failure is None:
            await self._written.wait()
        await trio.sleep(SYNC_S)
        self._free_space = self.real.free_space
        self._sync()
        return self.durable

    def _sync(self):
        real = self.real
        waiting, self._waiting = self._waiting, []
        for batch in waiting:
            if real.failure is None:
                real.write(batch)
                self._await_threads()

    def _await_threads(self):
        real = self.real
        while real.failure is None and (real.backlog_bytes or real._stages.is_taking):
            system.wait_ready(real.fileno())
            real.acknowledge()

    def measure_free_space(self):
        self.real.measure_free_space()
        self._free_space = self.real.free_space

    def reclaim(self):
        self.real.reclaim()
        self._await_threads()
        self._written.set()

    def get(self, key):
        return self.real.get(key)

    def scan(self, first, last):
        return self.real.scan(first, last)

    def close(self):
        self._sync()
        self.real.close()

    durable = property(lambda self: self.real.durable)
    failure = property(lambda self: self.real.failure)
    backlog_bytes = property(lambda self: sum(map(write_batch_bytes, self._waiting)))
    backlog_bytes_max = property(lambda self: self.real.backlog_bytes_max)
    used_bytes = property(lambda self: self.real.used_bytes)
    max_bytes = property(lambda self: self.real.max_bytes)
    free_space = property(lambda self: self._free_space)
    reached = property(lambda self: self.real.reached)
    counters = property(lambda self: self.real.counters)


class SmallDisk(VirtualDisk):
    """A disk whose records are in a directory of `size_bytes`. Its identity stays in memory.

    `kind` is `tmpfs` or `ext4`, which needs a namespace that may mount it, or `map`. A `map` is no file system of its
    own: only LMDB's file is bounded, to what the write-ahead log would leave of the size.
    """

    def __init__(self, size_bytes, kind):
        super().__init__(sync_us=1_000)
        self.size_bytes = size_bytes
        self.file_bytes = 0
        """The size of LMDB's file at the last stop. It never shrinks."""
        self._kind = kind
        self._folder = Path(tempfile.mkdtemp(prefix="epaxos-space-"))
        self.path = self._folder / "mounted"
        self.path.mkdir()
        if kind == "tmpfs":
            _run("mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", self.path)
        elif kind == "ext4":
            self._mount_ext4()

    def _mount_ext4(self):
        """Make a larger file system, and fill it until `size_bytes` are left beside its journal and its tables."""
        image = self._folder / "image"
        _run("mkfs.ext4", "-q", "-b", "4096", "-m", "0", image, f"{self.size_bytes * 9 // 8 // MIB + 16}M")
        _run("mount", "-o", "loop", image, self.path)
        _run("fallocate", "-l", str(shutil.disk_usage(self.path).free - self.size_bytes), self.path / "others")

    def remove(self):
        if self._kind != "map":
            _run("umount", "--lazy", self.path)
        shutil.rmtree(self._folder)

    @contextmanager
    def open(self, owner, *, map_bytes):
        map_bytes = self.size_bytes - WAL_BYTES if self._kind == "map" else map_bytes
        store = SteppedStore(WalStore.open(self.path / "records", map_bytes=map_bytes))
        # The rollback check goes by the count of the real store's write batches.
        self._disk = SimpleNamespace(reached=store.reached, failure=None, crash=lambda: None)
        try:
            with super().open(owner, map_bytes=map_bytes) as mounted:
                yield mounted._replace(store=store, scratch=str(self.path))
        finally:
            store.close()
            self.file_bytes = store.used_bytes


def _run(*words):
    subprocess.run(words, check=True, stdout=subprocess.DEVNULL)
