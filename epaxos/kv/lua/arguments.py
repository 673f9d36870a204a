"""The arguments of library functions, checked as Lua checks them."""

from typing import Final

from epaxos.kv.lua import values
from epaxos.kv.lua.numbers import to_int
from epaxos.kv.lua.run import LuaError, Value
from epaxos.kv.lua.values import Table

MISSING: Final = b"no value"


def bad_argument(name: bytes, at: int, why: bytes) -> LuaError:
    """Return the error for argument `at`, counted from 0, of the function `name`."""
    return LuaError(b"bad argument #%d to '%b' (%b)" % (at + 1, name, why))


def _expected(name: bytes, arguments: list[Value], at: int, kind: bytes) -> LuaError:
    found = values.type_name(arguments[at]) if at < len(arguments) else MISSING
    return bad_argument(name, at, b"%b expected, got %b" % (kind, found))


def need(name: bytes, arguments: list[Value], at: int) -> Value:
    """Return an argument of any type. Raises LuaError if there is none."""
    if at >= len(arguments):
        raise bad_argument(name, at, b"value expected")
    return arguments[at]


def need_string(name: bytes, arguments: list[Value], at: int) -> bytes:
    """Return a string, or a number as one. Raises LuaError."""
    found = values.to_string(arguments[at]) if at < len(arguments) else None
    if found is None:
        raise _expected(name, arguments, at, b"string")
    return found


def need_number(name: bytes, arguments: list[Value], at: int) -> float:
    """Return a number, or a string as one. Raises LuaError."""
    found = values.to_number(arguments[at]) if at < len(arguments) else None
    if found is None:
        raise _expected(name, arguments, at, b"number")
    return found


def need_int(name: bytes, arguments: list[Value], at: int, default: int | None = None) -> int:
    """Return a number without its fraction, or the default if there is none. Raises LuaError."""
    if default is not None and (at >= len(arguments) or arguments[at] is None):
        return default
    return to_int(need_number(name, arguments, at))


def need_table(name: bytes, arguments: list[Value], at: int) -> Table:
    """Return a table. Raises LuaError."""
    found = arguments[at] if at < len(arguments) else None
    if not isinstance(found, Table):
        raise _expected(name, arguments, at, b"table")
    return found
