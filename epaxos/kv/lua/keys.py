"""Does a script touch only keys that it was given? This is a proof from its source, so it misses some that do."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from epaxos.kv.lua.syntax import (
    Assign,
    Body,
    Call,
    Constant,
    Declare,
    Expression,
    Global,
    Index,
    Local,
    MethodCall,
    Unary,
    Varargs,
    Variable,
)

Places = Callable[[bytes, int], "Sequence[int] | None"]
"""(name of a command, number of its words) -> the places of its keys among the words, or None if it has others."""

_CALLS: Final = (b"call", b"pcall")
_MORE: Final = 3
"""Words that the last argument of a call may add. Any number of them gives the same answer."""


def names_its_keys(body: Body, places: Places) -> bool:
    """True if each `redis.call` in a script has `KEYS[…]`, or a variable for it, wherever its command has a key."""
    nodes = list(walk(body))
    keys = _key_variables(nodes)
    allowed: set[int] = set()
    """The uses of KEYS and `redis` that cannot lead to other keys."""
    for node in nodes:
        if isinstance(node, Assign) and any(_is_element(target, b"KEYS") for target in node.targets):
            return False
        if isinstance(node, Call) and _is_call(node.function) and _has_keys(node.arguments, keys, places):
            allowed.add(id(node.function.table))  # type: ignore[union-attr]  # `_is_call` has looked
        elif _is_element(node, b"KEYS") or (_is_element(node, b"redis") and not _is_call(node)):
            allowed.add(id(node[0]))
        elif isinstance(node, Unary) and node.operator == "#":
            allowed.add(id(node.operand))
    return all(
        id(node) in allowed for node in nodes if isinstance(node, Global) and node.name in (b"KEYS", b"redis", b"_G")
    )


def walk(body: Body) -> Iterator[Any]:
    """Yield all statements and expressions, with those of the functions inside."""
    pending: list[Any] = [body]
    while pending:
        node = pending.pop()
        if isinstance(node, Body):
            pending.append(node.block)
        elif isinstance(node, tuple | list):
            pending.extend(node)
            yield node


def _key_variables(nodes: Sequence[Any]) -> set[Variable]:
    """Return the variables that always hold a key: `local key = KEYS[1]`."""
    targets = [target for node in nodes if isinstance(node, Assign) for target in node.targets]
    changed = {target.variable for target in targets if isinstance(target, Local)}
    declared = [
        pair for node in nodes if isinstance(node, Declare) for pair in zip(node.variables, node.values, strict=False)
    ]
    return {variable for variable, value in declared if variable not in changed and _is_element(value, b"KEYS")}


def _is_element(node: Any, table: bytes) -> bool:
    """True for `table[…]`."""
    return isinstance(node, Index) and isinstance(node.table, Global) and node.table.name == table


def _is_call(node: Any) -> bool:
    """True for `redis.call`, and for `redis[…]` that may be it."""
    return _is_element(node, b"redis") and not (isinstance(node.key, Constant) and node.key.value not in _CALLS)


def _has_keys(arguments: Sequence[Expression], keys: set[Variable], places: Places) -> bool:
    """True if the command of a call is known, and has keys of the script in all places of keys."""
    if not arguments or not isinstance(arguments[0], Constant) or not isinstance(arguments[0].value, bytes):
        return False
    more = _MORE if isinstance(arguments[-1], Call | MethodCall | Varargs) else 0
    found = places(arguments[0].value, len(arguments) + more)
    return found is not None and all(place < len(arguments) and _is_key(arguments[place], keys) for place in found)


def _is_key(value: Expression, keys: set[Variable]) -> bool:
    return _is_element(value, b"KEYS") or (isinstance(value, Local) and value.variable in keys)
