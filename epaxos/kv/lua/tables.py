"""The table `table`."""

from types import FunctionType
from typing import Final

from epaxos.kv.lua import values
from epaxos.kv.lua.arguments import bad_argument, need, need_int, need_string, need_table
from epaxos.kv.lua.run import BYTES_A_STEP, COMPARED_A_STEP, LuaError, OperationError, Run, Value
from epaxos.kv.lua.values import READONLY, Constants, Function, Table


def _changed(name: bytes, arguments: list[Value]) -> Table:
    table = need_table(name, arguments, 0)
    if isinstance(table, Constants):
        raise OperationError(READONLY)
    return table


def insert(run: Run, arguments: list[Value]) -> list[Value]:
    """Add an element, at the end or at a place."""
    table = _changed(b"insert", arguments)
    size = len(table.array)
    if len(arguments) == 2:
        table.set(run, size + 1.0, arguments[1])
        return []
    if len(arguments) != 3:
        raise LuaError(b"wrong number of arguments to 'insert'")
    at = need_int(b"insert", arguments, 1)
    if 1 <= at <= size:
        run.work((size - at) // BYTES_A_STEP)
        table.set(run, size + 1.0, table.array[-1])  # as an assignment, which may take over what follows
        table.array[at:size] = table.array[at - 1 : size - 1]
    elif at < 1:
        run.rules.pick(move_up)(run, table, at)
    table.set(run, float(at), arguments[2])
    return []


def move_up(run: Run, table: Table, first: int) -> None:
    """Move all elements up by one, from a place before the list on."""
    run.work(2 * (len(table.array) - first))
    for at in range(len(table.array), first - 1, -1):
        table.set(run, at + 1.0, table.get(float(at)))


def remove(run: Run, arguments: list[Value]) -> list[Value]:
    """Take out an element, at the end or at a place."""
    table = _changed(b"remove", arguments)
    size = len(table.array)
    at = need_int(b"remove", arguments, 1, size)
    if not 1 <= at <= size:
        return []
    run.work((size - at) // BYTES_A_STEP)
    found = table.array[at - 1]
    table.array[at - 1 : size - 1] = table.array[at:size]
    table.set(run, float(size), None)
    return [found]


def concat(run: Run, arguments: list[Value]) -> list[Value]:
    """Return all elements as one string."""
    table = need_table(b"concat", arguments, 0)
    between = b"" if len(arguments) < 2 or arguments[1] is None else need_string(b"concat", arguments, 1)
    first, last = need_int(b"concat", arguments, 2, 1), need_int(b"concat", arguments, 3, len(table.array))
    parts: list[bytes] = []
    for at in range(first, last + 1):
        value = table.get(float(at))
        part = values.to_string(value)
        if part is None:
            raise LuaError(b"invalid value (%b) at index %d in table for 'concat'" % (values.type_name(value), at))
        run.steps -= 2
        parts.append(part)
    run.make(sum(map(len, parts)) + len(between) * len(parts))
    return [between.join(parts)]


def sort(run: Run, arguments: list[Value]) -> list[Value]:
    """Sort a list. Equal elements keep their order."""
    table = _changed(b"sort", arguments)
    before = arguments[1] if len(arguments) > 1 else None
    if before is not None and type(before) is not FunctionType:
        raise bad_argument(b"sort", 1, b"function expected, got %b" % values.type_name(before))
    kinds = set(map(type, table.array))
    run.work(len(table.array) * len(table.array).bit_length() // 8)
    if before is None and kinds == {bytes}:
        run.surcharge(sum(map(len, table.array)) * len(table.array).bit_length() // COMPARED_A_STEP)
    if before is None and (kinds <= {bytes} or (kinds == {float} and all(each == each for each in table.array))):
        table.array.sort()
    else:
        table.array[:] = _merge_sort(run, table.array, before)
    return []


def _merge_sort(run: Run, found: list[Value], before: Value) -> list[Value]:
    """Sort by the order of the script. Whatever that answers, the result is the same everywhere."""
    width = 1
    while width < len(found):
        merged: list[Value] = []
        for start in range(0, len(found), 2 * width):
            merged += _merge(run, found[start : start + width], found[start + width : start + 2 * width], before)
        found, width = merged, 2 * width
    return found


def _merge(run: Run, left: list[Value], right: list[Value], before: Value) -> list[Value]:
    merged: list[Value] = []
    i = j = 0
    while i < len(left) and j < len(right):
        run.work(4)
        if _is_before(run, right[j], left[i], before):
            merged.append(right[j])
            j += 1
        else:
            merged.append(left[i])
            i += 1
    return [*merged, *left[i:], *right[j:]]


def _is_before(run: Run, a: Value, b: Value, before: Value) -> bool:
    if before is None:
        return values.less(run, a, b)
    return values.is_true(values.first(values.call(run, before, [a, b])))


def getn(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the length of a list."""
    return [float(len(need_table(b"getn", arguments, 0).array))]


def maxn(run: Run, arguments: list[Value]) -> list[Value]:
    """Return the largest key that is a number."""
    found = need_table(b"maxn", arguments, 0).items(run)
    return [max((key for key, _ in found if type(key) is float and key > 0), default=0.0)]


def foreach(run: Run, arguments: list[Value]) -> list[Value]:
    """Call a function with every key and value until it returns something."""
    table, function = need_table(b"foreach", arguments, 0), need(b"foreach", arguments, 1)
    key, *rest = table.next(run, None)
    while key is not None:
        run.surcharge(4)
        found = values.call(run, function, [key, *rest])
        if found and found[0] is not None:
            return found[:1]
        key, *rest = table.next(run, key)
    return []


def foreachi(run: Run, arguments: list[Value]) -> list[Value]:
    """Call a function with every place and element of a list until it returns something."""
    table, function = need_table(b"foreachi", arguments, 0), need(b"foreachi", arguments, 1)
    for at in range(len(table.array)):
        run.surcharge(4)
        found = values.call(run, function, [at + 1.0, table.get(at + 1.0)])
        if found and found[0] is not None:
            return found[:1]
    return []


FUNCTIONS: Final[dict[bytes, Function]] = {
    b"concat": concat,
    b"foreach": foreach,
    b"foreachi": foreachi,
    b"getn": getn,
    b"insert": insert,
    b"maxn": maxn,
    b"remove": remove,
    b"sort": sort,
}
