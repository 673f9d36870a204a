"""The commands of a `SqliteMachine`, and their replies.

A command is a `Head` and a *call*. A call is CBOR: `[[sql, arguments], …]`, or `{"run": value}` for a subclass. The
reply is an array: `Rows.packed` of each statement, or the one result of `run`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Self

import cbor2

from epaxos import cbor
from epaxos.errors import ProtocolError

KEY: Final = b"sqlite"
"""Every write has this key, and every query reads it. Rowids, sequences and triggers need one order of all writes."""

WRITE: Final = b"w"
QUERY: Final = b"q"
TRIAL: Final = b"t"
"""A write that runs at one replica and is rolled back. Its reply is the text of its refusal, or empty."""
REFUSAL: Final = b"r"
"""Takes the place of a write whose trial has failed, so that its session has one outcome. Its call is the text."""

SEED_BYTES: Final = 16
DEPTH_MAX: Final = 32
_HEAD: Final = struct.Struct(f">cQ{SEED_BYTES}sBB")
HEAD_BYTES: Final = _HEAD.size

Value = int | float | str | bytes | None
Arguments = Sequence[Value] | Mapping[str, Value]
Statement = str | tuple[str, Arguments]


class Head(NamedTuple):
    """What the proposing replica chooses for a command."""

    kind: bytes
    time_ms: int
    seed: bytes
    major: int
    """With `minor`, the version of the proposer's SQLite."""
    minor: int

    def pack(self) -> bytes:
        """Return the first bytes of the command."""
        return _HEAD.pack(*self)

    @classmethod
    def of(cls, command: bytes) -> Self | None:
        """Return the head of a command, or None for other bytes."""
        is_command = len(command) >= HEAD_BYTES and command[:1] in (WRITE, QUERY, TRIAL, REFUSAL)
        return cls._make(_HEAD.unpack_from(command)) if is_command else None


class Rows(list[tuple[Any, ...]]):
    """The result of a statement: a list of tuples."""

    columns: Sequence[str] = ()
    """The name of each column."""
    rowcount: int = -1
    """The number of rows that an INSERT, UPDATE or DELETE has changed. It is -1 for other statements."""
    lastrowid: int = 0
    """The rowid of the last row that the transaction has inserted so far, or 0."""

    def packed(self) -> list[object]:
        """Return the item of a reply."""
        return [self.columns, self.rowcount, self.lastrowid, list(self)]

    @classmethod
    def of(cls, item: list[Any]) -> Self:
        """Return the rows in an item of a reply."""
        rows = cls(map(tuple, item[-1]))
        rows.columns, rows.rowcount, rows.lastrowid = item[:-1]
        return rows


def call_of(statements: Iterable[Statement]) -> bytes:
    """Return the call of a transaction. Raises TypeError, and ValueError for a value that SQLite cannot hold."""
    if isinstance(statements, str):
        raise TypeError("a transaction is a list of statements: `execute` takes a single one")
    return cbor2.dumps([checked(each) for each in statements])


def checked(statement: object) -> tuple[str, list[Value] | dict[str, Value]]:
    """Return the SQL and the arguments of a statement, with values of SQLite's own types. Raises as `call_of`."""
    match statement:
        case str():
            return statement, []
        case [str() as sql, Mapping() as named] if all(isinstance(name, str) for name in named):
            return sql, {name: _value(value) for name, value in named.items()}
        case [str() as sql, [*values]]:
            return sql, [_value(value) for value in values]
        case [str(), arguments]:
            raise TypeError(f"the arguments are a list, or a dict by name, not {arguments!r:.60}")
    raise TypeError(f"a statement is SQL, or a pair of SQL and its arguments, not {statement!r:.60}")


def _value(value: object) -> Value:
    if isinstance(value, int):
        if not -(2**63) <= value < 2**63:
            raise ValueError("an integer of SQLite has 64 bits: pass a larger one as text")
        return int(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, str):
        return str.__str__(value)  # also of an enum
    if value is None or isinstance(value, float):
        return value and float(value)
    raise TypeError(f"an argument is None, int, float, str or bytes, not {type(value).__name__}: convert it first")


def run_call_of(command: object) -> bytes:
    """Return the call of `SqliteMachine.run`. Raises TypeError."""
    try:
        parse(call := cbor2.dumps({"run": command}))
    except (cbor2.CBORError, TypeError):
        raise TypeError(f"a command is plain data, as JSON is, and may have bytes: not {command!r:.60}") from None
    return call


def parse(call: bytes) -> list[Statement] | dict[str, Any]:
    """Return the statements of a call, or the map with the command of `run`. Raises as `call_of`."""
    try:
        found = cbor.py_loads(call, DEPTH_MAX)
    except ProtocolError as error:
        if isinstance(cause := getattr(error.__context__, "__cause__", None), MemoryError):  # that of this host only
            raise cause from None
        raise TypeError(str(error)) from None
    if isinstance(found, list):
        return [checked(each) for each in found]
    if isinstance(found, dict) and found.keys() == {"run"}:
        return found
    raise TypeError("a call is a list of statements")
