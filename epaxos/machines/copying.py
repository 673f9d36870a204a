"""Copies the result of a read, so that its caller shares no built-in container with the state.

`copy.deepcopy` would not do. It copies a sentinel, which then is not itself, and a whole graph of immutable objects.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from typing import Any, Final

_DICTS: Final = frozenset({dict, defaultdict, Counter, OrderedDict})
_FLAT: Final = frozenset({set, bytearray})
"""The containers that can hold no mutable one."""
_CONTAINERS: Final[frozenset[type]] = _DICTS | _FLAT | {list, deque, tuple}


def detached[T](value: T) -> T:
    """Return a value with copies of its built-in containers, at any depth. Every other object keeps its identity."""
    return _Copier().copy(value) if type(value) in _CONTAINERS else value


class _Copier:
    """Copies each container once, without recursion: the state may have cycles, and long chains."""

    def __init__(self) -> None:
        self._copies: dict[int, Any] = {}
        self._shallow: list[Any] = []
        """The copies that may still hold containers of the state."""

    def copy[T](self, value: T) -> T:
        result: T = self._copy_of(value)
        while self._shallow:
            copy = self._shallow.pop()
            if type(copy) in _DICTS:
                if not _CONTAINERS.isdisjoint(map(type, copy.values())):
                    for key, each in [*copy.items()]:
                        copy[key] = self._copy_of(each)
            elif not _CONTAINERS.isdisjoint(map(type, copy)):
                items = [*map(self._copy_of, copy)]
                copy.clear()
                copy.extend(items)
        return result

    def _copy_of(self, value: Any) -> Any:
        kind = type(value)
        if kind not in _CONTAINERS:
            return value
        if id(value) not in self._copies:
            if kind is tuple:
                self._copy_tuples(value)
            else:
                self._copies[id(value)] = copy = value.copy()
                self._shallow += () if kind in _FLAT else (copy,)
        return self._copies[id(value)]

    def _copy_tuples(self, outermost: tuple[Any, ...]) -> None:
        """Copy nested tuples from the inside out, since a tuple cannot be filled later."""
        stack = [outermost]
        while stack:
            top = stack[-1]
            if _CONTAINERS.isdisjoint(map(type, top)):
                self._copies[id(stack.pop())] = top
            elif inner := [each for each in top if type(each) is tuple and id(each) not in self._copies]:
                stack += inner
            else:
                self._copies[id(stack.pop())] = tuple(map(self._copy_of, top))
