"""What a start does with a log that a crashed process left beside its table."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import lmdb

from epaxos.storage.records import commit, frame, unframe
from epaxos.storage.stages import POSITION
from epaxos.storage.wal import Position, Records, unapplied

LOG_FILE: Final = "log"
"""Beside the files of LMDB."""


def missing(path: Path, framed: bytes | None, counted: int) -> tuple[Records, int]:
    """Return what only the log in `path` has, and the sequence of the newest group.

    `framed` is the position as the table stores it. A table without one has no log: its sequence begins at `counted`,
    the transactions of LMDB. Raises StorageError as `unapplied`.
    """
    position = Position(0, counted) if framed is None else Position.decode(unframe(POSITION, framed))
    if not position.life:
        return {}, position.applied
    file = path / LOG_FILE
    return unapplied(file, file.read_bytes() if file.exists() else b"", position)


def recover(path: Path, env: lmdb.Environment) -> int:
    """Give the table in `path` what only the log has, durably; return the sequence of the newest group.

    Afterwards the table needs no log. Raises StorageError as `unapplied`, and lmdb.Error.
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
