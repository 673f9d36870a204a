"""`epaxos reset-state`: discard the state of a stopped replica, so that it fetches a snapshot at its next start.

The snapshot stays on the disk until the fetched one replaces it, so a reset can be undone.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import fields
from pathlib import Path

from epaxos.engine.epochs.history import stored_configuration
from epaxos.engine.snapshot.snapshots import Condition, Snapshots, reset_records, undo_records
from epaxos.errors import ConfigError
from epaxos.node.config.limits import LimitsConfig
from epaxos.protocols.interface import LogView
from epaxos.runtime.terminal.console import Console
from epaxos.storage.directory import RECORDS, Identity, looked_at
from epaxos.storage.file_check import check_file
from epaxos.storage.identity import Owner
from epaxos.storage.interface import WriteBatch
from epaxos.storage.volume import DirectoryVolume
from epaxos.storage.wal_store import StoredRecords


def run(path: Path, *, force: bool, console: Console) -> None:
    """Mark the state as discarded. Raises ConfigError if that would not help, and StorageError as a start does."""
    with looked_at(path) as identity, closing(_records(path)) as stored:
        snapshots, used_bytes = Snapshots(stored, 1), stored.used_bytes
        configuration = stored_configuration(stored)
    if (identity.members if configuration is None else configuration.names) == (identity.replica,):
        raise ConfigError(f"{path}: the only replica of a cluster has no peer to fetch a snapshot from")
    if snapshots.manifest is None:
        raise ConfigError(f"{path}: there is no snapshot to discard: each start computes the state from the log")
    if snapshots.condition is Condition.HEALTHY and not force:
        raise ConfigError(f"{path}: this replica was not found to diverge. If a peer has the right state, add --force")
    _write(path, identity, used_bytes, reset_records)
    text = f"the state of {identity.replica} is discarded. Start the replica: it fetches a snapshot from a peer"
    console.result({"replica": identity.replica, "reset": True}, text)


def undo(path: Path, console: Console) -> None:
    """Take the discarded state back. Raises ConfigError if that is not safe, and StorageError as a start does."""
    with looked_at(path) as identity, closing(_records(path)) as stored:
        used_bytes = stored.used_bytes
        try:
            undo_records(stored)
        except ConfigError as error:
            raise ConfigError(f"{path}: {error}") from None
    _write(path, identity, used_bytes, undo_records)
    text = f"{identity.replica} has its state again. Start the replica: peers that were reset fetch its snapshot"
    console.result({"replica": identity.replica, "reset": False}, text)


def _records(path: Path) -> StoredRecords:
    check_file(path / RECORDS)
    return StoredRecords(path / RECORDS)


def _write(path: Path, identity: Identity, used_bytes: int, records: Callable[[LogView], WriteBatch]) -> None:
    owner = Owner(**{each.name: getattr(identity, each.name) for each in fields(Owner)})
    with DirectoryVolume(path).open(owner, map_bytes=used_bytes + LimitsConfig().map_bytes) as mounted:
        mounted.store.write(records(mounted.store))
    if mounted.store.failure is not None:
        raise mounted.store.failure
