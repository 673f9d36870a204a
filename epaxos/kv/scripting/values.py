"""Between the replies of commands and the values of a script, in both directions, as Redis converts them."""

from collections.abc import Callable
from typing import Final

from epaxos.kv import replies
from epaxos.kv.lua.numbers import to_int
from epaxos.kv.lua.run import ENTRY_OBJECTS, TABLE_OBJECTS, FixedBound, LuaError, Run, Value
from epaxos.kv.lua.values import Table, table_of, to_string

MAX_DEPTH: Final = 128
"""The deepest nesting of a reply."""

_VALUE_STEPS: Final = 2
"""The work of converting one value."""

LINE: Final = bytes.maketrans(b"\r\n", b"  ")
"""A translation table that replaces line breaks with spaces, to keep a text on one line."""


_STRING: Final = ord("$")
_MINUS: Final = ord("-")


def fault(run: Run, text: bytes) -> Table:
    """Return an error as a script sees it."""
    return table_with(run, b"err", text)


def table_with(run: Run, name: bytes, value: Value) -> Table:
    """Return a new table with one field."""
    run.create(TABLE_OBJECTS + ENTRY_OBJECTS)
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
        self._run.surcharge(_VALUE_STEPS)
        data, start = self._data, self._at
        kind, end = data[start : start + 1], data.index(b"\r\n", start)
        line, self._at = data[start + 1 : end], end + 2
        if kind == b"$":
            return self._string(int(line))
        if kind == b":":
            return float(int(line))
        if kind == b"+":
            return table_with(self._run, b"ok", line)
        if kind == b"-":
            return fault(self._run, line)
        if kind == b",":
            return table_with(self._run, b"double", float(line))
        if kind == b"#":
            return line == b"t"
        if kind == b"%":
            return table_with(self._run, b"map", self._pairs(int(line)))
        if kind == b"~":
            return table_with(self._run, b"set", self._members(int(line)))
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
            table.set(self._run, key, self.value())
        return table

    def _members(self, size: int) -> Table:
        self._run.work(2 * size)
        table = Table()
        for _ in range(size):
            table.set(self._run, self.value(), True)
        return table


# --------------------------------------------------------------------------------------------------- from a script


def error_text(value: Value) -> bytes | None:
    """Return the text for the value of an error, or None if it has none."""
    if value is None or type(value) is bool:
        return {None: b"nil", True: b"true", False: b"false"}[value]
    return to_string(value)


def false_in_resp2() -> bytes:
    """Return the `false` of a script that has chosen RESP3, for a client that has not."""
    return replies.integer(0)


class Replier:
    """Makes the reply of a script from its result."""

    def __init__(self, run: Run, *, typed: bool, has_types: bool) -> None:
        """`typed` says that the client speaks RESP3, `has_types` that the script has chosen it. Only with both do
        booleans have a type of their own."""
        self._run = run
        self._typed = typed
        self._has_types = has_types
        self._data = bytearray()

    def reply(self, value: Value) -> bytes:
        """Return the reply that a value becomes. Raises LuaError for a table that is nested too deeply."""
        if not isinstance(value, Table):
            return self._scalar(value)
        self._add(value, 1)
        return bytes(self._data)

    def _scalar(self, value: Value) -> bytes:
        if type(value) is bytes:
            self._run.make(len(value))
            return replies.bulk(value)
        if type(value) is float:
            return replies.integer(to_int(value))
        if type(value) is bool and self._has_types and self._typed:
            return b"#t\r\n" if value else b"#f\r\n"
        if value is False and self._has_types:
            return self._run.rules.pick(false_in_resp2)()
        return replies.integer(1) if value is True else replies.NIL

    def _add(self, table: Table, depth: int) -> None:
        if depth > MAX_DEPTH:
            if self._run.stops_at_bounds:
                raise FixedBound("its reply is nested too deeply")
            raise LuaError(fault(self._run, b"ERR reached lua stack limit"), 0)
        self._run.work(1 + len(table.array))
        head, elements = self._open(table)
        self._run.surcharge(_VALUE_STEPS * (2 + len(elements)), len(head))
        self._data += head
        for value in elements:
            if isinstance(value, Table):
                self._add(value, depth + 1)
            else:
                self._data += self._scalar(value)

    def _open(self, table: Table) -> tuple[bytes, list[Value]]:
        """Return the start of the reply for a table, and the values that follow it."""
        for name, make in _SPECIAL.items():
            value = table.hash.get(name)
            if value is not None and (found := self._run.rules.pick(make)(self, value)) is not None:
                return found, []
        if isinstance(inner := table.hash.get(b"map"), Table):
            flat = [each for pair in inner.items(self._run) for each in pair]
            return b"%%%d\r\n" % (len(flat) // 2) if self._typed else b"*%d\r\n" % len(flat), flat
        if isinstance(inner := table.hash.get(b"set"), Table):
            keys = [key for key, _ in inner.items(self._run)]
            return (b"~%d\r\n" if self._typed else b"*%d\r\n") % len(keys), keys
        array = table.array[: table.array.index(None)] if None in table.array else table.array
        return b"*%d\r\n" % len(array), array

    def error(self, text: Value) -> bytes | None:
        """Return an error."""
        return replies.error(text) if type(text) is bytes else None

    def status(self, text: Value) -> bytes | None:
        """Return a status line."""
        return replies.status(text.translate(LINE)) if type(text) is bytes else None

    def double(self, value: Value) -> bytes | None:
        """Return a number with a fraction."""
        return replies.double(value, 3 if self._typed else 2) if type(value) is float else None

    def big_number(self, digits: Value) -> bytes | None:
        """Return an integer of any size."""
        if type(digits) is not bytes:
            return None
        line = digits.translate(LINE)
        return b"(%b\r\n" % line if self._typed else replies.bulk(line)

    def verbatim(self, table: Value) -> bytes | None:
        """Return a text with the name of its format."""
        if not isinstance(table, Table):
            return None
        form, text = table.hash.get(b"format"), table.hash.get(b"string")
        if type(form) is not bytes or type(text) is not bytes:
            return None
        return b"=%d\r\n%-3b:%b\r\n" % (len(text) + 4, form[:3], text) if self._typed else replies.bulk(text)


_SPECIAL: Final[dict[bytes, Callable[[Replier, Value], bytes | None]]] = {
    b"err": Replier.error,
    b"ok": Replier.status,
    b"double": Replier.double,
    b"big_number": Replier.big_number,
    b"verbatim_string": Replier.verbatim,
}
"""Tables that become a reply without elements, by the field that they have."""
