"""How the commands and the database of SQLite carry the rule of `machines/in_force.py`. It concerns only `run`.

A command of `run` has the hash of its release in front. An older one has nothing there, or a *revision*: a
`machine_version` and a hash of the method's source. That hash can no longer be computed. But the database still stores
the one in force for each version, since that has decided which older commands took effect.
"""

import struct
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import cbor2

from epaxos.errors import Refused
from epaxos.machines.in_force import NOT_IN_FORCE
from epaxos.sqlite.schema import OWN_TABLE

if TYPE_CHECKING:
    import sqlite3  # a Python without it must still import `epaxos.sql`

_RELEASE: Final = struct.Struct(">c16s")
_NAMED: Final = b"V"
_REVISION: Final = struct.Struct(">cI8s")
_OLDER: Final = b"v"
"""No `Head` has these two kinds."""
_ROW: Final = 2
"""The id of `InForce.save` in the replica's own table. An older revision has its negative version as its id."""


def with_release(release: str, command: bytes) -> bytes:
    """Return a command that names a release by its hash."""
    return _RELEASE.pack(_NAMED, release.encode()) + command


def split_release(command: bytes) -> tuple[str, bytes]:
    """Return the hash that a command names, or an empty text, and the rest."""
    if not command.startswith(_NAMED):
        return "", command
    return command[1 : _RELEASE.size].decode("latin-1"), command[_RELEASE.size :]


def saved(db: sqlite3.Connection) -> list[Any] | None:
    """Return the result of `InForce.save` that the database has."""
    row = db.execute(f"SELECT value FROM {OWN_TABLE} WHERE id = {_ROW}").fetchone()
    return None if row is None else list(cbor2.loads(row[0]))


def store(db: sqlite3.Connection, state: list[Any] | None) -> None:
    """Store a result of `InForce.save`."""
    if state is not None:
        db.execute(_storing(_ROW, cbor2.dumps(state)))


def dump(db: sqlite3.Connection) -> Iterator[str]:
    """Yield the statements that give another database the rows of this module."""
    for row in db.execute(f"SELECT id, value FROM {OWN_TABLE} WHERE id < 0 OR id = {_ROW} ORDER BY id").fetchall():
        yield _storing(*row)


def _storing(id_: int, value: bytes) -> str:
    return f"REPLACE INTO {OWN_TABLE} VALUES ({id_:d}, x'{value.hex()}')"


def has_revision(command: bytes) -> bool:
    """True if a command begins with an older revision."""
    return command.startswith(_OLDER) and len(command) >= _REVISION.size


def without_revision(db: sqlite3.Connection, command: bytes) -> bytes:
    """Return a command without its older revision. Raises Refused if that is not in force."""
    _, version, source = _REVISION.unpack_from(command)
    if _source_in_force(db, version) != source:
        raise Refused(NOT_IN_FORCE)
    return command[_REVISION.size :]


def switch_revision(db: sqlite3.Connection, call: bytes) -> bool:
    """Apply the call of an OLDER_SWITCH: a revision, and the hash that it replaces. Return whether it replaced one."""
    if not has_revision(call):
        return False
    _, version, source = _REVISION.unpack_from(call)
    if (before := _source_in_force(db, version)) != call[_REVISION.size :]:  # another switch has come first
        return False
    db.execute(_storing(-version, source))
    return bool(before)


def _source_in_force(db: sqlite3.Connection, version: int) -> bytes:
    row = db.execute(f"SELECT value FROM {OWN_TABLE} WHERE id = ? AND id < 0", (-version,)).fetchone()
    return b"" if row is None else bytes(row[0])
