"""The blocks, branches and loops of a compiled script. See `compiler.py` for what statements return."""

from collections.abc import Callable, Sequence
from typing import Final

from epaxos.kv.lua import values
from epaxos.kv.lua.operators import Evaluator, Frame, Site, Store
from epaxos.kv.lua.run import Exhausted, LuaError, Value

Statement = Callable[[Frame], "list[Value] | None"]

BREAK: Final[list[Value]] = []
"""The result of a `break` statement."""


def block(statements: Sequence[Statement], steps: int) -> Statement:
    """Return a block whose expressions take so many steps."""

    def run(f: Frame) -> list[Value] | None:
        f[0].steps -= steps
        if f[0].steps < 0:
            raise Exhausted("it takes too many steps")
        for statement in statements:
            found = statement(f)
            if found is not None:
                return found
        return None

    return run


def choose(branches: Sequence[tuple[Evaluator, Statement]], otherwise: Statement | None) -> Statement:
    """Return `if … then … elseif … else … end`."""

    def run(f: Frame) -> list[Value] | None:
        for condition, branch in branches:
            held = condition(f)
            if held is not None and held is not False:
                return branch(f)
        return None if otherwise is None else otherwise(f)

    return run


def while_(condition: Evaluator, body: Statement) -> Statement:
    """Return `while … do … end`."""

    def run(f: Frame) -> list[Value] | None:
        while True:
            held = condition(f)
            if held is None or held is False:
                return None
            found = body(f)
            if found is not None:
                return None if found is BREAK else found

    return run


def repeat(condition: Evaluator, body: Statement) -> Statement:
    """Return `repeat … until …`."""

    def run(f: Frame) -> list[Value] | None:
        while True:
            found = body(f)
            if found is not None:
                return None if found is BREAK else found
            held = condition(f)
            if held is not None and held is not False:
                return None

    return run


_BOUNDS: Final = (b"initial value", b"limit", b"step")


def count(store: Store, bounds: Sequence[Evaluator], body: Statement, site: Site) -> Statement:
    """Return `for i = first, last, step do … end`."""

    def run(f: Frame) -> list[Value] | None:
        found = [_bound(bound(f), _BOUNDS[at], site) for at, bound in enumerate(bounds)]
        at, last, step = found if len(found) == 3 else (*found, 1.0)
        while at <= last if step > 0 else last <= at:
            store(f, at)
            ended = body(f)
            if ended is not None:
                return None if ended is BREAK else ended
            at += step
        return None

    return run


def _bound(value: Value, name: bytes, site: Site) -> float:
    number = values.to_number(value)
    if number is None:
        raise site.error(b"'for' %b must be a number" % name)
    return number


def iterate(stores: Sequence[Store], many: Callable[[Frame], list[Value]], body: Statement, site: Site) -> Statement:
    """Return `for a, b in … do … end`."""
    missing = [None] * len(stores)

    def run(f: Frame) -> list[Value] | None:
        function, state, control, *_ = (*many(f), None, None, None)
        while True:
            found = _step(f, function, [state, control], site)
            if not found or found[0] is None:
                return None
            control = found[0]
            if len(found) < len(stores):
                found = [*found, *missing]
            for at, store in enumerate(stores):
                store(f, found[at])
            ended = body(f)
            if ended is not None:
                return None if ended is BREAK else ended

    return run


def _step(f: Frame, function: Value, arguments: list[Value], site: Site) -> list[Value]:
    try:
        return values.call(f[0], function, arguments)
    except LuaError as error:
        site.place(error)
        raise
