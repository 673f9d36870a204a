"""Describes the value of a read's function, so that it can be compared with the same value at a later time.

Neither `==` nor a deep copy would do: a view cannot be copied, an iterator can be read only once, and an instance of a
plain class is equal only to itself.
"""

import re
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Set as AbstractSet
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum
from inspect import isroutine
from itertools import islice
from types import MemberDescriptorType, ModuleType
from typing import Final

PARTS_MAX: Final = 10_000
"""The most parts of one value that are described. An iterator may be endless."""
DEPTH_MAX: Final = 20

_ATOMS: Final = (str, bytes, int, float, type(None), Enum, type, ModuleType)
_MUTABLE: Final = (list, dict, set, bytearray, deque)
_ADDRESS: Final = re.compile(r" at 0x[0-9a-fA-F]+")


class Description:
    """What a value holds now. Making it uses up the value's iterators."""

    def __init__(self, value: object) -> None:
        self.containers: dict[int, object] = {}
        """The mutable containers in the value, by their `id`."""
        self._parts_left = PARTS_MAX
        self._path: list[int] = []
        self.text = self._describe(value)
        """Equal for values with equal contents. The order within a mapping or a set does not count."""

    def _describe(self, value: object) -> str:
        self._parts_left -= 1
        if self._parts_left < 0 or len(self._path) == DEPTH_MAX or id(value) in self._path:
            return "..."
        if isinstance(value, _MUTABLE):
            self.containers[id(value)] = value
        self._path.append(id(value))
        try:
            return repr(value) if isinstance(value, _ATOMS) else self._contents(value)
        except Exception as error:  # noqa: BLE001  # as from an iterator over a dict that has since grown
            return f"<{type(error).__name__}: {error}>"
        finally:
            self._path.pop()

    def _contents(self, value: object) -> str:
        if isinstance(value, Mapping):
            pairs = islice(value.items(), self._parts_left)
            return _listed("{}", sorted(f"{self._describe(key)}: {self._describe(item)}" for key, item in pairs))
        if isinstance(value, AbstractSet):
            return _listed("{}", sorted(map(self._describe, islice(value, self._parts_left))))
        if isinstance(value, Collection | Iterator):
            return _listed("[]", [*map(self._describe, islice(value, self._parts_left))])
        if attributes := _attributes(value):
            fields = [f"{name}={self._describe(item)}" for name, item in sorted(attributes.items())]
            return type(value).__name__ + _listed("()", fields)
        return _ADDRESS.sub("", repr(value))


def _listed(brackets: str, parts: list[str]) -> str:
    return brackets[0] + ", ".join(parts) + brackets[1]


def _attributes(value: object) -> dict[str, object]:
    """Return the attributes of an instance, or none if its `repr` describes it better.

    A class with its own `==` and `repr`, such as `Path`, may keep caches in attributes. They are not part of its value.
    """
    kind = type(value)
    is_value = kind.__eq__ is not object.__eq__ and kind.__repr__ is not object.__repr__
    if isroutine(value) or (is_value and not is_dataclass(kind)):
        return {}
    found = dict(getattr(value, "__dict__", {}))
    for base in kind.__mro__:
        for name, slot in vars(base).items():
            if isinstance(slot, MemberDescriptorType) and "__slots__" in vars(base):
                with suppress(AttributeError):  # the slot is empty
                    found[name] = slot.__get__(value)
    return found
