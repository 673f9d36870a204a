"""The functions of Lua without a table of their own."""

from typing import Final

from epaxos.kv.lua import values
from epaxos.kv.lua.arguments import bad_argument, need, need_int, need_string, need_table
from epaxos.kv.lua.run import LuaError, OperationError, Run, Value
from epaxos.kv.lua.values import READONLY, STRING_META, Constants, Function, Table

UNPACKED_MAX: Final = 8_000
"""The most results of `unpack`. Redis has a stack of about this size."""

_ERROR_STEPS: Final = 12
"""The work of raising and catching an error."""

_U64: Final = (1 << 64) - 1
_DIGITS: Final = b"0123456789abcdefghijklmnopqrstuvwxyz"


def assert_(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the arguments if the first is true. Raises LuaError with the second otherwise."""
    if values.is_true(need(b"assert", arguments, 0)):
        return arguments
    raise LuaError(need_string(b"assert", arguments, 1) if len(arguments) > 1 else b"assertion failed!")


def error(run: Run, arguments: list[Value]) -> list[Value]:
    """Raise an error."""
    raise LuaError(values.first(arguments), need_int(b"error", arguments, 1, 1))


def pcall(run: Run, arguments: list[Value]) -> list[Value]:
    """Call a function. Return false and the error if it raises one."""
    depth = run.depth, run.levels
    try:
        return [True, *values.call(run, need(b"pcall", arguments, 0), arguments[1:])]
    except LuaError as error:
        return [False, _text_of(_caught(run, error, depth))]


def _caught(run: Run, error: LuaError, depth: tuple[int, int]) -> Value:
    """Go on at the depth of a protected call. Return the value of its error."""
    run.depth, run.levels = depth
    run.surcharge(_ERROR_STEPS, len(error.value) if type(error.value) is bytes else 0)
    return error.value


def _text_of(error: Value) -> Value:
    """Return the message of an error of Redis, which is a table with a field `err`."""
    text = error.hash.get(b"err") if isinstance(error, Table) else None
    return error if text is None else text


def xpcall(run: Run, arguments: list[Value]) -> list[Value]:
    """Call a function. Return false and what the handler makes of the error if it raises one."""
    depth, handler = (run.depth, run.levels), need(b"xpcall", arguments, 1)
    try:
        return [True, *values.call(run, arguments[0], [])]
    except LuaError as error:
        value = _caught(run, error, depth)
    return [False, values.first(run.rules.pick(call_error_handler)(run, handler, [value]))]


def call_error_handler(run: Run, handler: Value, arguments: list[Value]) -> list[Value]:
    """Call the handler of `xpcall`. An error of its own does not leave `xpcall` either."""
    succeeded, *results = pcall(run, [handler, *arguments])
    return results if succeeded else [b"error in error handling"]


def type_(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the name of a type."""
    return [values.type_name(need(b"type", arguments, 0))]


def tostring(run: Run, arguments: list[Value]) -> list[Value]:
    """Return a value as a string."""
    text = values.describe(run, need(b"tostring", arguments, 0))
    run.make(len(text))
    return [text]


def tonumber(run: Run, arguments: list[Value]) -> list[Value]:
    """Return a value as a number, or nil."""
    base = need_int(b"tonumber", arguments, 1, 10)
    if base == 10:
        return [values.to_number(need(b"tonumber", arguments, 0), run.digits_max)]
    text = need_string(b"tonumber", arguments, 0)
    if not 2 <= base <= 36:
        raise bad_argument(b"tonumber", 1, b"base out of range")
    run.surcharge(values.CONVERSION_STEPS, len(text))
    digits = text.partition(b"\0")[0].strip(b" \t\n\v\f\r").lower()
    sign, digits = (-1, digits[1:]) if digits[:1] == b"-" else (1, digits.removeprefix(b"+"))
    digits = digits.removeprefix(b"0x") if base == 16 else digits
    value = run.rules.pick(read_digits)(digits, base)
    if value is None:
        return [None]
    return [float(min(value, _U64) if sign > 0 else -value % (_U64 + 1))]  # as C reads an unsigned number


def read_digits(digits: bytes, base: int) -> int | None:
    """Return the number with these digits, or None. Digits beyond the range of 64 bits are not read."""
    if not digits or digits.translate(None, _DIGITS[:base]):
        return None
    return int(digits.lstrip(b"0")[:65] or b"0", base)


def next_(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the key after the given one, and its value."""
    key = arguments[1] if len(arguments) > 1 else None
    run.compare(key)
    return need_table(b"next", arguments, 0).next(run, key)


def pairs(run: Run, arguments: list[Value]) -> list[Value]:
    """Return what a loop over a table needs."""
    return [next_, need_table(b"pairs", arguments, 0), None]


def _next_index(run: Run, arguments: list[Value]) -> list[Value]:
    at = need_int(b"ipairs", arguments, 1) + 1.0
    value = need_table(b"ipairs", arguments, 0).get(at)
    return [None] if value is None else [at, value]


def ipairs(run: Run, arguments: list[Value]) -> list[Value]:
    """Return what a loop over a list needs."""
    return [_next_index, need_table(b"ipairs", arguments, 0), 0.0]


def select(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the arguments from a place on, or their number."""
    if arguments and arguments[0] == b"#":
        return [float(len(arguments) - 1)]
    at = need_int(b"select", arguments, 0)
    if at < 0:
        at += len(arguments)
    if at < 1:
        raise bad_argument(b"select", 0, b"index out of range")
    return arguments[at:]


def unpack(run: Run, arguments: list[Value]) -> list[Value]:
    """Return elements of a list."""
    table = need_table(b"unpack", arguments, 0)
    first = need_int(b"unpack", arguments, 1, 1)
    last = need_int(b"unpack", arguments, 2, len(table.array))
    if last - first >= UNPACKED_MAX:
        raise LuaError(b"too many results to unpack")
    run.work(max(last - first, 0) // 4)
    if first == 1 and last == len(table.array):
        return list(table.array)
    run.surcharge(max(last - first, 0) // 2)
    return [table.get(float(at)) for at in range(first, last + 1)]


def rawget(run: Run, arguments: list[Value]) -> list[Value]:
    """Return a field without metatables."""
    table, key = need_table(b"rawget", arguments, 0), need(b"rawget", arguments, 1)
    run.compare(key)
    return [table.get(key)]


def rawset(run: Run, arguments: list[Value]) -> list[Value]:
    """Set a field without metatables."""
    table = need_table(b"rawset", arguments, 0)
    run.compare(need(b"rawset", arguments, 1))
    if isinstance(table, Constants):
        raise OperationError(READONLY)
    table.set(run, need(b"rawset", arguments, 1), need(b"rawset", arguments, 2))
    return [table]


def rawequal(run: Run, arguments: list[Value]) -> list[Value]:
    """Compare without metatables."""
    a, b = need(b"rawequal", arguments, 0), need(b"rawequal", arguments, 1)
    run.compare(a)
    return [type(a) is type(b) and bool(a == b)]


def getmetatable(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the metatable, or what it has in `__metatable`."""
    value = need(b"getmetatable", arguments, 0)
    if type(value) is bytes:
        return [STRING_META]
    if not isinstance(value, Table) or value.meta is None:
        return [None]
    shown = value.meta.hash.get(b"__metatable")
    return [value.meta if shown is None else shown]


def setmetatable(run: Run, arguments: list[Value]) -> list[Value]:
    """Set the metatable."""
    table = need_table(b"setmetatable", arguments, 0)
    meta = arguments[1] if len(arguments) > 1 else False
    if meta is not None and not isinstance(meta, Table):
        raise bad_argument(b"setmetatable", 1, b"nil or table expected")
    if isinstance(table, Constants):
        raise OperationError(READONLY)
    if table.meta is not None and table.meta.hash.get(b"__metatable") is not None:
        raise LuaError(b"cannot change a protected metatable")
    table.meta = meta
    return [table]


FUNCTIONS: Final[dict[bytes, Function]] = {
    b"assert": assert_,
    b"error": error,
    b"getmetatable": getmetatable,
    b"ipairs": ipairs,
    b"next": next_,
    b"pairs": pairs,
    b"pcall": pcall,
    b"rawequal": rawequal,
    b"rawget": rawget,
    b"rawset": rawset,
    b"select": select,
    b"setmetatable": setmetatable,
    b"tonumber": tonumber,
    b"tostring": tostring,
    b"type": type_,
    b"unpack": unpack,
    b"xpcall": xpcall,
}
