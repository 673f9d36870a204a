"""The list of a disk's incarnations, stored as a record for the rollback check.

`directory.py` calls `begin_incarnation` at every start. A start writes this record first and the file `identity` after
it, so the records may be ahead of that file, but never behind it. A disk's progress (`reached`) is the sequence number
of its newest write batch in the WAL (`wal_format.py`). These numbers continue through all incarnations.
"""

import os
import secrets
from pathlib import Path
from typing import Final

import lmdb

from epaxos.errors import ProtocolError, StorageError
from epaxos.runtime import cbor, system
from epaxos.storage.crash_recovery import commit_all, recover
from epaxos.storage.datafile import DATA_FILE, check_length
from epaxos.storage.file_check import check_file
from epaxos.storage.identity import LOST, DiskHistory, Incarnation, PeerRecord, records_refusal_reason
from epaxos.storage.lock_file import open_to_write
from epaxos.storage.records import unframe
from epaxos.storage.syncs import SyncFailed, SyncWatch

KEY: Final = b"disk"
"""The key of the record that holds the `DiskHistory`."""

TOKEN_MAX: Final = (1 << 32) - 1
"""The largest incarnation token. Tokens begin at 1, since 0 means that there is none."""
_SPARE_BYTES: Final = 1 << 20
"""The map space beyond the file's size with which a start opens LMDB, to store the new incarnation."""


def begin_incarnation(path: Path, identity: PeerRecord, *, may_lack: bool) -> tuple[DiskHistory, int]:
    """Recover the records in `path`, check them, and durably add an incarnation to their history.

    Return the new history and the number of durable write batches. `identity` is the record of this disk in the file
    `identity`. With `may_lack`, there need not be any records yet.

    Raises StorageError if the records do not belong to that file, SyncFailed if writes to them were lost, and
    lmdb.Error or OSError for other failures of LMDB or the system.
    """
    _check_there(path, identity, may_lack=may_lack)
    file = path / DATA_FILE
    size_bytes = file.stat().st_size if file.exists() else 0
    with open_to_write(path, size_bytes + _SPARE_BYTES) as env:
        watch = SyncWatch(file)
        try:
            # A killed process may have left writes that can be read, but are not durable before this sync.
            env.sync(True)
            began = _begin(path, env, identity)
        except lmdb.Error as error:
            if watch.has_lost():
                raise SyncFailed(f"{path}: cannot be synced: {error}") from error
            raise
        finally:
            watch.close()
    system.sync_directory(path)
    system.sync_directory(path.parent)
    return began


def check_disk_history(path: Path, identity: PeerRecord, stored: bytes | None, reached: int) -> DiskHistory | None:
    """Decode and check the disk's history. `stored` is the record `KEY` with its checksum; without one, return None.

    Raises StorageError when the records are not those that belong to `identity`.
    """
    disk_history = None if stored is None else _decode(path, stored)
    refusal_reason = records_refusal_reason(identity, disk_history, reached)
    if refusal_reason:
        raise _refusal(path, refusal_reason)
    return disk_history


def _begin(path: Path, env: lmdb.Environment, identity: PeerRecord) -> tuple[DiskHistory, int]:
    reached = recover(path, env)
    with env.begin() as transaction:
        stored = transaction.get(KEY)
    disk_history = check_disk_history(path, identity, stored, reached) or DiskHistory(identity.disk, ())
    incarnation = max(identity.incarnation, disk_history.incarnation) + 1
    disk_history = disk_history.begin(Incarnation(incarnation, 1 + secrets.randbelow(TOKEN_MAX), reached))
    commit_all(env, {KEY: _encode(disk_history)})
    return disk_history, reached


def _check_there(path: Path, identity: PeerRecord, *, may_lack: bool) -> None:
    """Raise StorageError if the data file is missing, empty or damaged, unless a first start was interrupted."""
    file = path / DATA_FILE
    size_bytes = file.stat().st_size if file.exists() else None
    if size_bytes and identity.incarnation:
        check_file(path)
    elif size_bytes and not _can_be_opened(path):
        # A power cut during the first start has left this file. It can go, since this replica has never sent anything.
        file.unlink()
    elif not size_bytes and not may_lack:
        raise _refusal(path, "are missing" if size_bytes is None else "are empty")


def _can_be_opened(path: Path) -> bool:
    try:
        check_length(path)
        lmdb.open(os.fsencode(path), readonly=True, lock=False).close()
    except StorageError, lmdb.Error:
        return False
    return True


def _refusal(path: Path, refusal_reason: str) -> StorageError:
    return StorageError(
        f"{path}: the records {refusal_reason}. A replica that lost its votes would lose acknowledged writes. Restore "
        f"the records that it had when it stopped; without them, {LOST}"
    )


def _encode(disk_history: DiskHistory) -> bytes:
    return cbor.dumps([disk_history.disk, [list(each) for each in disk_history.incarnations]])


def _decode(path: Path, stored: bytes) -> DiskHistory:
    try:
        disk, incarnations = cbor.loads(unframe(KEY, stored))
        return DiskHistory(disk, tuple(Incarnation(*each) for each in incarnations))
    except (ProtocolError, ValueError, TypeError) as error:
        raise _refusal(path, f"are damaged ({error})") from error
