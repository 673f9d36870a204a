"""The records of a real data directory, held in memory while a replica runs in virtual time.

The identity, the lock and the rollback check are those that ship. When the replica ends, its durable records go back
into the directory, where `recover` and `reset-state` find them.
"""

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import lmdb

from epaxos.storage.crash_recovery import commit_all
from epaxos.storage.interface import BatchSeq, FreeSpace, WriteBatch
from epaxos.storage.memory import MemoryDisk
from epaxos.storage.records import END_OF_KEYS, corrupt_record_error
from epaxos.storage.stages import POSITION
from epaxos.storage.wal_format import Position
from epaxos.storage.wal_store import StoredRecords
from epaxos.testing.virtual.disk import VirtualStore
from tests.search.operations.hosts import PROCESS


class DirectoryStore(VirtualStore):
    """The store of the current process, on the drive of its host."""

    def __init__(self, path: Path, map_bytes: int) -> None:
        self._path = path
        self._process = PROCESS.get()
        with closing(StoredRecords(path)) as stored:
            self._loaded, reached = dict(stored.scan(b"", END_OF_KEYS)), stored.reached
        disk = MemoryDisk()
        disk.write(WriteBatch(tuple(self._loaded.items()), (), BatchSeq(1)))
        super().__init__(self._process.host.drive, disk.crash(keep=1), map_bytes)
        self._earlier = reached - self._disk.reached
        """The commits of the directory that the disk in memory has not counted."""
        self._process.store = self

    @property
    def reached(self) -> int:
        """As `LiveStore.reached`."""
        return self._earlier + self._disk.reached

    @property
    def free_space(self) -> FreeSpace:
        """As `LiveStore.free_space`."""
        if (capacity_bytes := self._process.host.capacity_bytes) is None:
            return super().free_space
        free_bytes = max(0, capacity_bytes - self.used_bytes)
        return FreeSpace(free_bytes, free_bytes, capacity_bytes)

    def get(self, key: bytes) -> bytes | None:
        """As `Store.get`."""
        if key in self._process.host.rotten:
            raise corrupt_record_error(key)
        return super().get(key)

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """As `Store.scan`."""
        for key, value in super().scan(first, last):
            if key in self._process.host.rotten:
                raise corrupt_record_error(key)
            yield key, value

    def write(self, batch: WriteBatch) -> None:
        """As `Store.write`."""
        super().write(batch)
        if rotten := self._process.host.rotten:
            rotten.difference_update(batch.drops, (key for key, _ in batch.puts))
        if self._process.host.on_write is not None:
            self._process.host.on_write(batch)

    def close(self) -> None:
        """As `Store.close`. A killed process loses the write batches that were not durable."""
        if self._closed:
            return
        if not self._process.is_killed:
            super().close()
        self._closed = True
        records = dict.fromkeys(self._loaded) | dict(self._disk.copy().crash().scan(b"", END_OF_KEYS))
        with lmdb.open(os.fspath(self._path), sync=False) as env:
            commit_all(env, records | {POSITION: Position(0, self.reached).encode()})
