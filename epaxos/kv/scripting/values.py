"""Between the replies of commands and the values of a script, in both directions, as Redis converts them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from epaxos.kv import replies
from epaxos.kv.lua.numbers import to_int
from epaxos.kv.lua.run import LuaError, Run, Value
from epaxos.kv.lua.values import Table, table_of

MAX_DEPTH: Final = 128
"""The deepest nesting of a reply."""


LINE: Final = bytes.maketrans(b"\r\n", b"  ")
"""What keeps a text on one line."""


_STRING: Final = ord("$")
_MINUS: Final = ord("-")


def fault(text: bytes) -> Table:
    """Return an error as a script sees it."""
    return _field(b"err", text)


def _field(name: bytes, value: Value) -> Table:
    table = Table()
    table.hash[name] = value
    return table


# ----------------------------------------------------------------------------------------------------- to a script


def from_reply(run: Run, reply: bytes, null: Value = False) -> Value:  # a value of Lua
    """Return the value of a reply. `null` is that of a null reply: false in RESP2 and nil in RESP3."""
    run.make(len(reply))
    if reply[0] == _STRING and reply[1] != _MINUS:
        return reply[reply.index(b"\n") + 1 : -2]
    return _Reader(run, reply, null).value()


class _Reader:
    def __init__(self, run: Run, data: bytes, null: Value) -> None:
        self._run = run
        self._null = null
        self._data = data
        self._at = 0

    def value(self) -> Value:
        data, start = self._data, self._at
        kind, end = data[start : start + 1], data.index(b"\r\n", start)
        line, self._at = data[start + 1 : end], end + 2
        if kind == b"$":
            return self._string(int(line))
        if kind == b":":
            return float(int(line))
        if kind == b"+":
            return _field(b"ok", line)
        if kind == b"-":
            return fault(line)
        if kind == b",":
            return _field(b"double", float(line))
        if kind == b"#":
            return line == b"t"
        if kind == b"%":
            return _field(b"map", self._pairs(int(line)))
        if kind == b"~":
            return _field(b"set", self._members(int(line)))
        return self._array(int(line))

    def _string(self, size: int) -> Value:
        if size < 0:
            return self._null
        start = self._at
        self._at += size + 2
        return self._data[start : start + size]

    def _array(self, size: int) -> Value:
        if size < 0:
            return self._null
        self._run.work(size)
        return table_of(self._run, [self.value() for _ in range(size)])

    def _pairs(self, size: int) -> Table:
        self._run.work(2 * size)
        table = Table()
        for _ in range(size):
            key = self.value()
            table.set(key, self.value())
        return table

    def _members(self, size: int) -> Table:
        self._run.work(2 * size)
        table = Table()
        for _ in range(size):
            table.set(self.value(), True)
        return table


# --------------------------------------------------------------------------------------------------- from a script


class Replier:
    """Makes the reply of a script from its result."""

    def __init__(self, run: Run, *, typed: bool, has_types: bool) -> None:
        """`typed` says that the client speaks RESP3, `has_types` that the script has chosen it as well. Only then do
        booleans have a type of their own."""
        self._run = run
        self._typed = typed
        self._has_booleans = typed and has_types

    def reply(self, value: Value, depth: int = 0) -> bytes:
        """Return the reply that a value becomes. Raises LuaError for a table that is nested too deeply."""
        if type(value) is bytes:
            self._run.make(len(value))
            return replies.bulk(value)
        if type(value) is float:
            return replies.integer(to_int(value))
        if isinstance(value, Table):
            return self._table(value, depth + 1)
        if type(value) is bool and self._has_booleans:
            return b"#t\r\n" if value else b"#f\r\n"
        return replies.integer(1) if value is True else replies.NIL

    def _table(self, table: Table, depth: int) -> bytes:
        if depth > MAX_DEPTH:
            raise LuaError(fault(b"ERR reached lua stack limit"), 0)
        self._run.work(1 + len(table.array))
        for name, make in _SPECIAL.items():
            value = table.hash.get(name)
            if value is not None and (found := make(self, value, depth)) is not None:
                return found
        found_: list[bytes] = []
        for value in table.array:
            if value is None:
                break
            found_.append(self.reply(value, depth))
        return replies.array(found_)

    def error(self, text: Value, depth: int) -> bytes | None:
        """Return an error."""
        return replies.error(text) if type(text) is bytes else None

    def status(self, text: Value, depth: int) -> bytes | None:
        """Return a status line."""
        return replies.status(text.translate(LINE)) if type(text) is bytes else None

    def double(self, value: Value, depth: int) -> bytes | None:
        """Return a number with a fraction."""
        if type(value) is not float:
            return None
        text = b"%.17g" % value
        return b",%b\r\n" % text if self._typed else replies.bulk(text)

    def map(self, table: Value, depth: int) -> bytes | None:
        """Return keys with their values."""
        if not isinstance(table, Table):
            return None
        pairs = [(self.reply(key, depth), self.reply(value, depth)) for key, value in table.items(self._run)]
        return replies.mapping(pairs, 3 if self._typed else 2)

    def set(self, table: Value, depth: int) -> bytes | None:
        """Return the keys of a table."""
        if not isinstance(table, Table):
            return None
        found = [self.reply(key, depth) for key, _ in table.items(self._run)]
        return (b"~%d\r\n" if self._typed else b"*%d\r\n") % len(found) + b"".join(found)


_SPECIAL: Final[dict[bytes, Callable[[Replier, Value, int], bytes | None]]] = {
    b"err": Replier.error,
    b"ok": Replier.status,
    b"double": Replier.double,
    b"map": Replier.map,
    b"set": Replier.set,
}
"""Tables that become another reply than an array, by the field that they have."""
