"""The volume of a real replica: its data directory, with the records in a `WalStore`.

`shell/incarnation.py` opens it for each incarnation. The directory is locked and checked before the store opens, and
the store is closed before the lock is released.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from epaxos._version import VERSION
from epaxos.storage.directory import DataDirectory
from epaxos.storage.identity import Owner
from epaxos.storage.interface import Mounted
from epaxos.storage.syncs import LOST_WRITES
from epaxos.storage.wal_store import WalStore


class DirectoryVolume:
    """A `Volume` in the directory at `path`, which is created if needed."""

    def __init__(self, path: Path) -> None:
        self._path = path

    @contextmanager
    def open(self, owner: Owner, *, map_bytes: int) -> Iterator[Mounted]:
        """As `Volume.open`; see `DataDirectory.open`."""
        with DataDirectory.open(self._path, owner, release=VERSION) as directory:
            store = WalStore.open(
                directory.records,
                map_bytes=map_bytes,
                on_lost_writes=partial(directory.mark_unusable, LOST_WRITES),
                before_use=directory.use_log,
            )
            try:
                directory.attach(store)
                yield Mounted(store, directory.disk_history, directory, directory.identity, str(self._path))
            finally:
                store.close()
                directory.rest(in_order=store.failure is None)
