"""Finds the database connections of a `DurableStateMachine`, for `guard.py`, without running any of its code.

A machine often leads to connections of its program too, as through a callback. The program may roll those back.
A connection is the machine's if `commit` mentions it, since `commit` has to end the transaction of each one.
"""

from __future__ import annotations

import dis
import gc
import sqlite3
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from inspect import getattr_static
from itertools import islice, pairwise
from types import BuiltinMethodType, CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final

from epaxos.machines.interface import DurableStateMachine

OBJECTS_MAX: Final = 2_000
"""A search ends after this many objects, the nearest to the machine first."""
_HOLDERS: Final = (
    *(list, tuple, dict, set, frozenset, deque, threading.local, sqlite3.Cursor),
    *(partial, BuiltinMethodType),
)
"""Code that mentions such an object may use all that it holds."""
_SQLITE: Final = (sqlite3.Connection,)

_Place = tuple[Any, frozenset[str]]
"""An object, and the names that say where the search goes on from it."""


class OwnConnections:
    """Finds the connections that `guarded_connections` names, or else the attributes that `commit` mentions.

    A search can take 100 ms, and a machine may take another connection from its pool for each transaction. So the
    result is remembered by the names of the attributes.
    """

    def __init__(self, machine: DurableStateMachine) -> None:
        self._machine = machine
        self._is_mentioned: dict[frozenset[str], bool] = {}
        """The key has all the attributes that hold one connection, since `commit` may mention only some of them."""

    def find(self, kinds: tuple[type, ...]) -> list[Any]:
        """Return the machine's present connections of these classes."""
        if not kinds:
            return []
        if (named := self._machine.guarded_connections()) is not None:
            return [db for db in named if issubclass(type(db), kinds)]
        attributes = getattr(self._machine, "__dict__", {}).copy()
        held = {name: db for name, db in attributes.items() if issubclass(type(db), kinds)}
        found = {frozenset(name for name in held if held[name] is db): db for db in held.values()}
        for names in found.keys() - self._is_mentioned.keys():
            self._is_mentioned[names] = found[names] in mentioned_by_commit(self._machine, kinds)
        return [db for names, db in found.items() if self._is_mentioned[names]]


def mentioned_by_commit(machine: DurableStateMachine, kinds: tuple[type, ...] = _SQLITE) -> list[Any]:
    """Return the connections that the names in the code of `commit` lead to, also through the code that it mentions."""
    return _search([(machine, frozenset({"commit"}))], _mentioned, kinds)


def within_reach(machine: DurableStateMachine) -> list[sqlite3.Connection]:
    """Return the connections in a machine's attributes, or else in the globals and closures of its methods."""
    own = [kind for kind in type(machine).__mro__ if kind not in DurableStateMachine.__mro__]
    modules = frozenset(kind.__module__ for kind in own)
    members = [(each, modules) for kind in own for each in vars(kind).values()]
    return _search([(machine, frozenset())], _held) or _search(members, _held)


def _search(
    places: list[_Place], step: Callable[[Any, frozenset[str]], Iterable[_Place]], kinds: tuple[type, ...] = _SQLITE
) -> list[Any]:
    found, seen = {}, set()
    for each, names in places:
        if issubclass(type(each), kinds):  # `isinstance` would run the code of a proxy
            found[id(each)] = each
            continue
        if len(places) >= OBJECTS_MAX:  # a step takes milliseconds in a large library, and could add no place
            continue
        new = (place for place in step(each, names) if gc.is_tracked(place[0]) and (id(place[0]), place[1]) not in seen)
        for part, part_names in islice(new, OBJECTS_MAX - len(places)):
            places.append((part, part_names))
            seen.add((id(part), part_names))
    return list(found.values())


def _held(each: Any, modules: frozenset[str]) -> Iterable[_Place]:
    """Return all that an object refers to. Of functions, only those of these modules count."""
    if type(each) is FunctionType and each.__module__ in modules:
        return ((part, modules) for part in _variables(each))
    if issubclass(type(each), (type, ModuleType, FunctionType, MethodType)):  # these lead to the whole program
        return ()
    return ((part, modules) for part in gc.get_referents(each))


def _mentioned(each: Any, names: frozenset[str]) -> Iterable[_Place]:
    """Return the parts of an object that code with these names may use. A method brings names of its own."""
    owner, parts, places = each, list[Any](), list[_Place]()
    if type(each) is not MethodType:
        parts += _attributes(each, names)
        parts += gc.get_referents(each) if issubclass(type(each), _HOLDERS) else ()
    elif type(function := each.__func__) is FunctionType and not _is_standard(function):
        owner, parts, code = each.__self__, _variables(function), function.__code__
        helpers = [_names(part.__code__) for part in parts if type(part) is FunctionType]  # they may be given a part
        places.append((owner, _names(code).union(*helpers)))
        names = (_names(code) if "self" in code.co_freevars else _names_beside_self(code)).union(*helpers)
    # A plain function counts as a method: it may be one that a decorator wraps, or a helper that is given `self`.
    return places + [(MethodType(part, owner) if type(part) is FunctionType else part, names) for part in parts]


def _attributes(owner: object, names: frozenset[str]) -> Iterator[object]:
    """Yield the attributes with these names, with the methods that `super()` and `with` reach."""
    for name in sorted(names | {"__exit__"}):
        for part in getattr_static(owner, name, None), *(vars(kind).get(name) for kind in type(owner).__mro__[1:]):
            if type(part) is MemberDescriptorType:  # a slot
                with suppress(AttributeError, TypeError):
                    yield part.__get__(owner)
            else:
                yield from gc.get_referents(part) if type(part) in (property, classmethod, staticmethod) else [part]


def _variables(function: FunctionType) -> list[object]:
    """Return the values of the globals and of the closure that a function uses."""
    names = sorted(_names(function.__code__))
    return [*map(function.__globals__.get, names), *gc.get_referents(*function.__closure__ or ())]


def _names(code: CodeType) -> frozenset[str]:
    return frozenset(code.co_names).union(*(_names(each) for each in code.co_consts if type(each) is CodeType))


@lru_cache(OBJECTS_MAX)  # one search can meet the same code a thousand times
def _names_beside_self(code: CodeType) -> frozenset[str]:
    """Return the names that do not only follow `self`: `self.db` and `app.notify` do not mention `app.db`."""
    steps = pairwise(dis.get_instructions(code))
    names = (step.argval for before, step in steps if step.opcode in dis.hasname and before.argval != "self")
    return frozenset(names).union(*(_names_beside_self(each) for each in code.co_consts if type(each) is CodeType))


def _is_standard(function: FunctionType) -> bool:
    return str(function.__module__).partition(".")[0] in sys.stdlib_module_names
