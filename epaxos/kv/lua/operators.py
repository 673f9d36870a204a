"""The expressions of a compiled script: functions from a frame to a value.

Each handles the usual types itself and leaves the others to `values.py`. A `Site` puts the place and the names of the
operands into an error.
"""

from collections.abc import Callable, Sequence
from types import FunctionType
from typing import Any, Final, NamedTuple

from epaxos.kv.lua import values
from epaxos.kv.lua.numbers import divide, modulo
from epaxos.kv.lua.run import VALUES_A_STEP, LuaError, OperationError, Value
from epaxos.kv.lua.syntax import Call, Expression, MethodCall
from epaxos.kv.lua.values import Table, Wrong, arithmetic, table_of

Frame = list[Any]
Evaluator = Callable[[Frame], Value]
Many = Callable[[Frame], list[Value]]
"""An expression list: it returns all values."""
Store = Callable[[Frame, Value], None]


class Site:
    """The place of an operation in the source."""

    __slots__ = ("_names", "line")

    def __init__(self, line: int, *names: bytes) -> None:
        """`names` are those of the operands, like `local 'x'`, or empty."""
        self.line = line
        self._names = names

    def place(self, error: LuaError) -> None:
        """Put the place into an error that an operation here has raised, and the name of the operand."""
        if isinstance(error, Wrong) and not error.line and (name := self._names[error.second : error.second + 1]):
            error.name(name[0])
        error.pass_call(self.line)

    def error(self, text: bytes) -> LuaError:
        """Return a new error with this place."""
        error = LuaError(text)
        self.place(error)
        return error

    def leave(self, error: LuaError) -> None:
        """Take note that an error leaves a function that was called here."""
        if isinstance(error, OperationError) and not error.line:
            error.level = 0  # a function of the library did it
        error.pass_call(self.line)


def constant(value: Value) -> Evaluator:
    """Return a constant."""
    return lambda f: value


def nested(inner: Evaluator) -> Evaluator:
    """Return an expression that counts as a level of nesting."""

    def get(f: Frame) -> Value:
        f[0].descend()
        found = inner(f)
        f[0].levels += 1
        return found

    return get


def read_late(variable: Evaluator, other: Evaluator) -> tuple[Evaluator, Evaluator]:
    """Return two operands of which the second is evaluated first: in `n + f()`, Lua sees a change of `n` by `f`."""

    def get(f: Frame) -> Value:
        f.append(other(f))
        return variable(f)

    return get, list.pop


def global_of_run(name: bytes, site: Site) -> Evaluator:
    """Return a global variable that each run has of its own. Raises LuaError if there is none of that name."""

    def get(f: Frame) -> Value:
        found = f[0].globals.get(name)
        if found is None:
            raise site.error(b"Script attempted to access nonexistent global variable '%b'" % name)
        return found

    return get


# --------------------------------------------------------------------------------------------------------------- tables


def field(table: Evaluator, name: bytes, site: Site) -> Evaluator:
    """Return `table.name`."""

    def get(f: Frame) -> Value:
        held = table(f)
        if type(held) is Table:
            found = held.hash.get(name)
            if found is not None or held.meta is None:
                return found
        return _get(f, held, name, site)

    return get


def element(table: Evaluator, key: Evaluator, site: Site) -> Evaluator:
    """Return `table[key]`."""

    def get(f: Frame) -> Value:
        held, at = table(f), key(f)
        if type(at) is bytes:
            f[0].compare(at)
        if type(held) is Table:
            found = held.get(at)
            if found is not None or held.meta is None:
                return found
        return _get(f, held, at, site)

    return get


def _get(f: Frame, held: Value, key: Value, site: Site) -> Value:
    try:
        return values.index(f[0], held, key)
    except LuaError as error:
        site.place(error)
        raise


def store_field(f: Frame, held: Value, key: Value, value: Value, site: Site) -> None:
    """Do `held[key] = value`."""
    f[0].compare(key)
    try:
        if type(held) is Table and held.meta is None:
            held.set(f[0], key, value)
        else:
            values.set_index(f[0], held, key, value)
    except LuaError as error:
        site.place(error)
        raise


def new_list(array: Many) -> Evaluator:
    """Return a table constructor without keys."""
    return lambda f: table_of(f[0], array(f))


def new_table(fields: Sequence[tuple[Evaluator | None, Evaluator]], site: Site) -> Evaluator:
    """Return a table constructor. A field without a key is a `Many`; only the last field gives all its values."""

    def make(f: Frame) -> Value:
        keyed = table_of(f[0], [])
        array: list[Value] = []
        for at, (key, value) in enumerate(fields, 1):
            if key is not None:
                store_field(f, keyed, key(f), value(f), site)
            else:
                array += value(f) if at == len(fields) else [values.first(value(f))]
        if not array:
            return keyed
        size, table = len(array), table_of(f[0], array)
        for name, held in keyed.items(f[0]):
            if not (type(name) is float and 0 < name <= size and name.is_integer()):
                table.set(f[0], name, held)
        return table

    return make


# ---------------------------------------------------------------------------------------------------------------- calls


class TailCall(list[Value]):
    """The result of `return f(…)`: the function and its arguments. It is called once its caller has ended."""

    __slots__ = ()


def is_tail_call(expressions: Sequence[Expression]) -> bool:
    """True if a `return` of these expressions takes no stack."""
    return len(expressions) == 1 and isinstance(expressions[0], Call | MethodCall)


_OF_A_SCRIPT: Final = "lua_function"
"""The name of all functions that `compiler.py` makes. As in Lua, library functions are never tail calls."""


def call(function: Evaluator, arguments: Many, site: Site, *, is_tail: bool) -> Many:
    """Return `function(arguments)`."""

    def run(f: Frame) -> list[Value]:
        called = function(f)
        given = arguments(f)
        if type(called) is not FunctionType:
            called, given = _handler(called, site), [called, *given]
        if is_tail and called.__name__ == _OF_A_SCRIPT:
            return TailCall((called, given))
        try:
            found: list[Value] = called(f[0], given)
        except LuaError as error:
            site.leave(error)
            raise
        if len(found) > VALUES_A_STEP:
            f[0].surcharge(len(found) // VALUES_A_STEP)
        return found

    return run


def _handler(called: Value, site: Site) -> Callable[[Any, list[Value]], list[Value]]:
    try:
        return values.call_handler(called)
    except LuaError as error:
        site.place(error)
        raise


def call_method(table: Evaluator, name: bytes, arguments: Many, site: Site, *, is_tail: bool) -> Many:
    """Return `table:name(arguments)`."""
    method = Site(site.line, b"method '%b'" % name)

    def run(f: Frame) -> list[Value]:
        held = table(f)
        called = _get(f, held, name, site)
        given = [held, *arguments(f)]
        if type(called) is not FunctionType:
            called, given = _handler(called, method), [called, *given]
        if is_tail and called.__name__ == _OF_A_SCRIPT:
            return TailCall((called, given))
        try:
            found: list[Value] = called(f[0], given)
        except LuaError as error:
            site.leave(error)
            raise
        if len(found) > VALUES_A_STEP:
            f[0].surcharge(len(found) // VALUES_A_STEP)
        return found

    return run


# ----------------------------------------------------------------------------------------------------------- assignment


def assign_one(store: Store, value: Evaluator) -> Callable[[Frame], None]:
    """Return `a = value`."""

    def assign(f: Frame) -> None:
        store(f, value(f))

    return assign


class Field(NamedTuple):
    """`table[key]` as the target of an assignment."""

    table: Evaluator
    key: Evaluator
    site: Site

    def locate(self, f: Frame) -> Store:
        """Evaluate the table and the key. Return the function that stores there."""
        table, key = self.table(f), self.key(f)
        return lambda f, value: store_field(f, table, key, value, self.site)


def assign_many(targets: Sequence[Store | Field], many: Many) -> Callable[[Frame], None]:
    """Return `a, b[c] = …`. It evaluates the targets, then the values, and then stores from right to left."""
    missing = [None] * len(targets)

    def assign(f: Frame) -> None:
        stores = [target.locate(f) if isinstance(target, Field) else target for target in targets]
        found = [*many(f), *missing]
        for at in reversed(range(len(stores))):
            stores[at](f, found[at])

    return assign


def assign_all(stores: Sequence[Store], many: Many) -> Callable[[Frame], None]:
    """Return `local a, b = …`."""
    missing = [None] * len(stores)

    def assign(f: Frame) -> None:
        found = [*many(f), *missing]
        for at, store in enumerate(stores):
            store(f, found[at])

    return assign


def clear_all(stores: Sequence[Store]) -> Callable[[Frame], None]:
    """Return `local a, b`."""

    def clear(f: Frame) -> None:
        for store in stores:
            store(f, None)

    return clear


# ----------------------------------------------------------------------------------------------------------- arithmetic


def _operate(f: Frame, event: bytes, a: Value, b: Value, site: Site) -> Value:
    try:
        return arithmetic(f[0], event, a, b)
    except LuaError as error:
        site.place(error)
        raise


def _add(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def add(f: Frame) -> Value:
        a, b = left(f), right(f)
        return a + b if type(a) is type(b) is float else _operate(f, b"__add", a, b, site)

    return add


def _subtract(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def subtract(f: Frame) -> Value:
        a, b = left(f), right(f)
        return a - b if type(a) is type(b) is float else _operate(f, b"__sub", a, b, site)

    return subtract


def _multiply(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def multiply(f: Frame) -> Value:
        a, b = left(f), right(f)
        return a * b if type(a) is type(b) is float else _operate(f, b"__mul", a, b, site)

    return multiply


def _divide(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def quotient(f: Frame) -> Value:
        a, b = left(f), right(f)
        return divide(a, b) if type(a) is type(b) is float else _operate(f, b"__div", a, b, site)

    return quotient


def _modulo(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def remainder(f: Frame) -> Value:
        a, b = left(f), right(f)
        return modulo(a, b) if type(a) is type(b) is float else _operate(f, b"__mod", a, b, site)

    return remainder


def _power(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    return lambda f: _operate(f, b"__pow", left(f), right(f), site)


def _negate(operand: Evaluator, site: Site) -> Evaluator:
    def negate(f: Frame) -> Value:
        a = operand(f)
        return -a if type(a) is float else _operate(f, b"__unm", a, a, site)

    return negate


def _concat(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def concat(f: Frame) -> Value:
        a, b = left(f), right(f)
        try:
            return values.concat(f[0], a, b)
        except LuaError as error:
            site.place(error)
            raise

    return concat


def _length(operand: Evaluator, site: Site) -> Evaluator:
    def length(f: Frame) -> Value:
        held = operand(f)
        if type(held) is Table:
            return float(len(held.array))
        try:
            return values.length(held)
        except LuaError as error:
            site.place(error)
            raise

    return length


# ----------------------------------------------------------------------------------------------------------- comparison


def equals_constant(left: Evaluator, right: Value, *, is_equal: bool) -> Evaluator:
    """Return `left == right` or `left ~= right` for a constant, which is not a table."""
    kind = type(right)

    def equals(f: Frame) -> bool:
        a = left(f)
        return (type(a) is kind and a == right) is is_equal

    return equals


def _equals(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def equals(f: Frame) -> bool:
        a, b = left(f), right(f)
        return a == b if type(a) is type(b) is float else _compare(values.equal, f, a, b, site)

    return equals


def _differs(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    equals = _equals(left, right, site)
    return lambda f: not equals(f)


def _compare(how: Callable[[Any, Value, Value], bool], f: Frame, a: Value, b: Value, site: Site) -> bool:
    try:
        return how(f[0], a, b)
    except LuaError as error:
        site.place(error)
        raise


def _less(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def less(f: Frame) -> bool:
        a, b = left(f), right(f)
        return a < b if type(a) is type(b) is float else _compare(values.less, f, a, b, site)

    return less


def _less_equal(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def less_equal(f: Frame) -> bool:
        a, b = left(f), right(f)
        return a <= b if type(a) is type(b) is float else _compare(values.less_equal, f, a, b, site)

    return less_equal


def _greater(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def greater(f: Frame) -> bool:
        a, b = left(f), right(f)
        return a > b if type(a) is type(b) is float else _compare(values.less, f, b, a, site)

    return greater


def _greater_equal(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def greater_equal(f: Frame) -> bool:
        a, b = left(f), right(f)
        return a >= b if type(a) is type(b) is float else _compare(values.less_equal, f, b, a, site)

    return greater_equal


# ---------------------------------------------------------------------------------------------------------------- logic


def _and(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def both(f: Frame) -> Value:
        a = left(f)
        return a if a is None or a is False else right(f)

    return both


def _or(left: Evaluator, right: Evaluator, site: Site) -> Evaluator:
    def either(f: Frame) -> Value:
        a = left(f)
        return right(f) if a is None or a is False else a

    return either


def _not(operand: Evaluator, site: Site) -> Evaluator:
    def negate(f: Frame) -> bool:
        a = operand(f)
        return a is None or a is False

    return negate


BINARY: Final[dict[str, Callable[[Evaluator, Evaluator, Site], Evaluator]]] = {
    "+": _add,
    "-": _subtract,
    "*": _multiply,
    "/": _divide,
    "%": _modulo,
    "^": _power,
    "..": _concat,
    "==": _equals,
    "~=": _differs,
    "<": _less,
    "<=": _less_equal,
    ">": _greater,
    ">=": _greater_equal,
    "and": _and,
    "or": _or,
}
UNARY: Final[dict[str, Callable[[Evaluator, Site], Evaluator]]] = {"-": _negate, "not": _not, "#": _length}
