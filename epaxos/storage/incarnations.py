"""What the records know of themselves: the lives of their disk, in a record among them.

A start writes here first and to the file `identity` after that, so records may be ahead of it and never behind. The
commits that a disk has counted are the groups of its log (`wal.py`), which are numbered through all lives.
"""

from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import Final

import lmdb

from epaxos import cbor
from epaxos.errors import ProtocolError, StorageError
from epaxos.storage.datafile import DATA_FILE, check_length
from epaxos.storage.identity import LOST, DiskHistory, Life, PeerRecord, records_refusal_reason
from epaxos.storage.records import unframe
from epaxos.storage.recovery import commit_all, recover
from epaxos.storage.syncs import SyncFailed, SyncWatch, sync_directory

KEY: Final = b"disk"
"""The record that holds the disk's past."""

TOKEN_MAX: Final = (1 << 32) - 1
_ROOM_BYTES: Final = 1 << 20
"""How far the file may grow by one life."""


def begin_life(path: Path, identity: PeerRecord, *, may_lack: bool) -> tuple[DiskHistory, int]:
    """Begin a life on the records in `path`, durably; their past, and the commits that they have counted.

    `identity` is what the file beside them says. With `may_lack`, there need not be any records yet. Raises
    StorageError when the records are not those that belong to it, SyncFailed when writes to them were lost, and
    lmdb.Error or OSError for what LMDB and the system refuse.
    """
    _check_there(path, identity, may_lack=may_lack)
    file = path / DATA_FILE
    size_bytes = file.stat().st_size if file.exists() else 0
    with lmdb.open(os.fspath(path), map_size=size_bytes + _ROOM_BYTES, max_spare_txns=1) as env:
        watch = SyncWatch(file)
        try:
            # What a killed process had written and not yet synced can be read, and is not durable before this.
            env.sync(True)
            began = _begin(path, env, identity)
        except lmdb.Error as error:
            if watch.has_lost():
                raise SyncFailed(f"{path}: cannot be synced: {error}") from error
            raise
        finally:
            watch.close()
    sync_directory(path)
    sync_directory(path.parent)
    return began


def check_past(path: Path, identity: PeerRecord, stored: bytes | None, reached: int) -> DiskHistory | None:
    """Return the past that the record `KEY` holds, if there is one, as it is stored.

    Raises StorageError when the records are not those that belong to `identity`.
    """
    past = None if stored is None else _decode(path, stored)
    refusal_reason = records_refusal_reason(identity, past, reached)
    if refusal_reason:
        raise _refusal(path, refusal_reason)
    return past


def _begin(path: Path, env: lmdb.Environment, identity: PeerRecord) -> tuple[DiskHistory, int]:
    reached = recover(path, env)
    with env.begin() as transaction:
        stored = transaction.get(KEY)
    past = check_past(path, identity, stored, reached) or DiskHistory(identity.disk, ())
    incarnation = max(identity.incarnation, past.incarnation) + 1
    past = past.begin(Life(incarnation, 1 + secrets.randbelow(TOKEN_MAX), reached))
    commit_all(env, {KEY: _encode(past)})
    return past, reached


def _check_there(path: Path, identity: PeerRecord, *, may_lack: bool) -> None:
    """Raise StorageError when the data file is missing, empty or cut short, unless a first start may end like that."""
    file = path / DATA_FILE
    size_bytes = file.stat().st_size if file.exists() else None
    if size_bytes and identity.incarnation:
        check_length(path)
    elif size_bytes and not _can_be_opened(path):
        file.unlink()  # of a first start that a power cut ended: this replica has never said a word
    elif not size_bytes and not may_lack:
        raise _refusal(path, "are missing" if size_bytes is None else "are empty")


def _can_be_opened(path: Path) -> bool:
    try:
        check_length(path)
        lmdb.open(os.fspath(path), readonly=True, lock=False).close()
    except (StorageError, lmdb.Error):
        return False
    return True


def _refusal(path: Path, refusal_reason: str) -> StorageError:
    return StorageError(
        f"{path}: the records {refusal_reason}. A replica that lost its votes would lose acknowledged writes. Restore "
        f"the records that it had when it stopped; without them, {LOST}"
    )


def _encode(past: DiskHistory) -> bytes:
    return cbor.dumps([past.disk, [list(life) for life in past.lives]])


def _decode(path: Path, stored: bytes) -> DiskHistory:
    try:
        disk, lives = cbor.loads(unframe(KEY, stored))
        return DiskHistory(disk, tuple(Life(*life) for life in lives))
    except (ProtocolError, ValueError, TypeError) as error:
        raise _refusal(path, f"are damaged ({error})") from error
