"""Crash recovery: moves the write batches that only the WAL holds into the LMDB table.

`incarnations.py`, `correction.py` and `lmdb.py` call `recover` before they write to the table. The recovered records
and the new WAL position are committed in one transaction, so a crash during recovery only repeats it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import lmdb

from epaxos.storage.records import commit, frame, unframe
from epaxos.storage.stages import POSITION
from epaxos.storage.wal import Position, Records, check_not_cut, unapplied

LOG_FILE: Final = "log"
"""The name of the WAL's file, in the same directory as the files of LMDB."""


def missing(path: Path, framed: bytes | None, counted: int) -> tuple[Records, int]:
    """Return the records that only the WAL in `path` has, and the sequence number of the newest write batch.

    `framed` is the record `POSITION` as the table stores it. A table without that record has no WAL, and its sequence
    numbers begin at `counted`, the number of LMDB transactions. Raises StorageError if the WAL is damaged.
    """
    position = Position(0, counted) if framed is None else Position.decode(unframe(POSITION, framed))
    if not position.incarnation_id:
        return {}, position.applied
    file = path / LOG_FILE
    data = file.read_bytes() if file.exists() else b""
    check_not_cut(file, data, position)
    return unapplied(file, data, position)


def recover(path: Path, env: lmdb.Environment) -> int:
    """Durably commit the records that only the WAL has, and return the sequence number of the newest write batch.

    Afterwards the table in `path` needs no WAL. Raises StorageError as `missing` does, and lmdb.Error.
    """
    with env.begin() as transaction:
        framed = transaction.get(POSITION)
    records, newest = missing(path, framed, env.info()["last_txnid"])
    sealed = Position(0, newest).encode()
    if framed not in (None, frame(POSITION, sealed)):
        commit_all(env, {**records, POSITION: sealed})
    return newest


def commit_all(env: lmdb.Environment, records: Records) -> None:
    """Commit records of which none may be refused: the map grows as far as they need it. Raises lmdb.Error."""
    while True:
        try:
            return commit(env, records)
        except lmdb.MapFullError:
            env.set_mapsize(2 * env.info()["map_size"])
