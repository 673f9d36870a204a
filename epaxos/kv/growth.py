"""Estimates the effect of commands on memory, before they are proposed. No result of a command depends on it."""

from __future__ import annotations

from collections.abc import Sequence, Sized
from functools import lru_cache
from typing import Final

from epaxos.command import Entry, operations
from epaxos.kv.commands.operations import unpack_args
from epaxos.kv.commands.registry import OPERATIONS
from epaxos.kv.commands.within import inner
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.keyspace.store import Store, String
from epaxos.kv.lua.keys import names_its_keys
from epaxos.kv.lua.lexer import Malformed
from epaxos.kv.lua.parser import parse
from epaxos.kv.lua.run import PROCESS
from epaxos.kv.parse.table import TABLE
from epaxos.kv.scripting.scripts import WITH_SOURCE
from epaxos.kv.scripting.stored import source_of
from epaxos.packing import unpack_commands

_ELEMENT_BYTES: Final = 200
"""About the most that a copy takes for an element. It shares the strings with its source."""
_PADDING: Final = {TABLE[b"setrange"].op: 1, TABLE[b"setbit"].op: 8}
"""operation -> the offsets in a byte."""
_COPYING: Final = frozenset(spec.op for name, spec in TABLE.items() if name == b"copy" or name.endswith(b"store"))
_AMPLIFYING: Final = _COPYING.union(_PADDING)


def growth(store: Store, packed: bytes) -> int:
    """Estimate the bytes that a packed buffer adds to the present state, beyond its own size."""
    if _AMPLIFYING.isdisjoint(operations(packed)):
        return 0
    return sum(
        _added(store, entry) for command in unpack_commands(packed) for entry in command if entry.op in _AMPLIFYING
    )


def _added(store: Store, entry: Entry) -> int:
    value = store.values.get(entry.key)
    size = len(value) if isinstance(value, Sized) else 0
    if entry.op in _COPYING:
        return size if isinstance(value, String) else size * _ELEMENT_BYTES
    args = unpack_args(entry.payload) or [b""]
    return max(0, (parse_i64(args[0]) or 0) // _PADDING[entry.op] - size)


def is_harmless_script(store: Store, entry: Entry) -> bool:
    """True for an entry of a script whose source shows that it calls no command that needs memory.

    Redis refuses a script at its first write. Here that is too late: no replica can refuse a proposed command.
    """
    if entry.op == Op.WITHIN and not OPERATIONS[(entry := inner(entry)).op].grows:
        return True
    if entry.op not in (Op.EVAL, Op.EVALSHA):
        return False
    args = unpack_args(entry.payload)
    if not args:  # a further key: the first entry decides
        return True
    if entry.op == Op.EVAL or entry.flags & WITH_SOURCE:
        return _is_harmless(args[0])
    source = source_of(store.scripts.get, args[0])
    return source is None or _is_harmless(source)  # clients need the NOSCRIPT


@lru_cache(maxsize=64)
def _is_harmless(source: bytes) -> bool:
    try:
        with PROCESS.lock, PROCESS.deep():
            body = parse(source.partition(b"\n")[2] if source.startswith(b"#!") else source)
    except Malformed:
        return False
    return names_its_keys(body, _unless_growing)


def _unless_growing(name: bytes, _args: int) -> Sequence[int] | None:
    """Make the proof of `names_its_keys` accept any keys, and fail at a command that needs memory."""
    spec = TABLE.get(name.lower())
    return None if spec is None or (spec.op in OPERATIONS and OPERATIONS[spec.op].grows) else ()
