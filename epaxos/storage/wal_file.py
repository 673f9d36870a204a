"""The file of the write-ahead log: it grows ahead of its writes, and waits while the disk is full.

Any write may find the disk full: a copy-on-write file system needs space even to overwrite. After a failed sync the
kernel may have dropped the pages. So `retry` repeats every write that is not durable, not only the sync.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from epaxos.errors import StorageError
from epaxos.storage.lmdb import advice
from epaxos.storage.syncer import Syncer
from epaxos.storage.syncs import LOST_WRITES, SyncFailed, SyncWatch

AHEAD_BYTES: Final = 1 << 20
"""The file grows by this much, filled with zeros: writing over what is there syncs twice as fast as appending."""


class WalFile:
    """The file, and the thread that syncs it."""

    def __init__(self, file: Path, size_bytes: int, wake_fd: int, on_lost_writes: Callable[[], None]) -> None:
        """Cut the file to `size_bytes`. The eventfd `wake_fd` tells of each sync and failure. Raises OSError."""
        self.failure: StorageError | None = None
        """Why the writes do not become durable."""
        self.is_full = False
        """True if that is a full disk, so that `retry` may help."""
        self._directory = file.parent
        self._wake_fd = wake_fd
        self._on_lost_writes = on_lost_writes
        self._unsynced: deque[tuple[int, Sequence[bytes]]] = deque()
        self._synced = 0
        self._earlier_synced = self._earlier_syncs = self._earlier_max_us = 0
        """The progress of the threads that found the disk full."""
        with contextlib.ExitStack() as held:
            self._fd = os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
            held.callback(os.close, self._fd)
            self._size_bytes = min(os.fstat(self._fd).st_size, size_bytes)
            os.ftruncate(self._fd, self._size_bytes)
            self._watch = SyncWatch(file)
            held.callback(self._watch.close)
            self._syncer = Syncer(self._fd, wake_fd, on_error=self._failed)
            self._held = held.pop_all()

    def write(self, offset: int, parts: Sequence[bytes]) -> None:
        """Queue one write of these parts."""
        end = offset + sum(map(len, parts))
        if end > self._size_bytes:
            self._size_bytes = -(-end // AHEAD_BYTES) * AHEAD_BYTES
            parts = (*parts, bytes(self._size_bytes - end))
        self._unsynced.append((offset, parts))
        self._syncer.write(offset, *parts)

    def synced(self) -> int:
        """Return the number of writes that are durable."""
        synced = self._earlier_synced + self._syncer.synced()
        while self._synced < synced:
            self._unsynced.popleft()
            self._synced += 1
        return synced

    def syncs(self) -> tuple[int, int]:
        """Return the number of syncs, and the microseconds of the longest."""
        progress = self._syncer.progress()
        return self._earlier_syncs + progress.syncs, max(self._earlier_max_us, progress.max_sync_us)

    def retry(self) -> None:
        """Repeat the writes that found the disk full, if there are any."""
        if not self.is_full:
            return
        self._syncer.close()
        progress = self.synced(), *self.syncs()
        self._syncer = Syncer(self._fd, self._wake_fd, on_error=self._failed)
        self._earlier_synced, self._earlier_syncs, self._earlier_max_us = progress
        self.failure, self.is_full = None, False
        for offset, parts in self._unsynced:
            self._syncer.write(offset, *parts)

    def close(self) -> None:
        """Return when all writes are durable, or have failed."""
        self._syncer.close()
        self._held.close()

    def _failed(self, error: OSError) -> None:
        """Take the error that ends the thread. The owner reads `failure` first, so it is written last."""
        if self._watch.has_lost():
            self._on_lost_writes()
            self.failure = SyncFailed(f"{self._directory}: cannot write the log: {error}: {LOST_WRITES}")
        else:
            self.is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            self.failure = StorageError(
                f"{self._directory}: cannot write the log: {error}. {advice(error)}. Nothing acknowledged is lost"
            )
        os.eventfd_write(self._wake_fd, 1)
