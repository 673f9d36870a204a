"""What is known about a converted value without asking its converter.

A converter cannot check itself. If it omits `Crew.hours`, a crew and its copy convert to the same value, and yet a
restarted replica has lost the hours. Only declared fields count, since any other attribute may be a cache.
`likeness.py` warns of the rest.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any


def declared_fields(kind: type) -> dict[str, bool]:
    """Return the fields of a dataclass, or a class of attrs or msgspec, each with whether it is part of the value."""
    if dataclasses.is_dataclass(kind):
        fields = [(each.name, each.compare, each.init) for each in dataclasses.fields(kind)]
    elif hasattr(kind, "__struct_fields__"):
        fields = [(name, not name.startswith("_"), True) for name in kind.__struct_fields__]
    else:
        fields = [(each.name, each.eq, each.init) for each in getattr(kind, "__attrs_attrs__", ())]
    return {name: is_compared and (in_init or not name.startswith("_")) for name, is_compared, in_init in fields}


def is_at_default(value: Any, name: str) -> bool:
    """True if the constructor would give one of the `declared_fields` its value anyway."""
    if hasattr(kind := type(value), "__struct_fields__"):
        defaults = dict(zip(reversed(kind.__struct_fields__), reversed(kind.__struct_defaults__), strict=False))
        field, default = None, defaults.get(name, dataclasses.MISSING)
    else:
        fields: Any = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else kind.__attrs_attrs__
        field = next(each for each in fields if each.name == name)
        default = field.default
    factory = getattr(field, "default_factory", getattr(default, "factory", None))
    with suppress(Exception):  # `==` is code of the program
        return bool(getattr(value, name) == (factory() if isinstance(factory, type) else default))
    return False


def is_left_out(value: Any, name: str, convert: Callable[[Any], Any]) -> bool:
    """True if a converter does not write a field: with other values in that field, it gives the same or more items."""
    slot, written = getattr(type(value), name, None), convert(value)

    def converted_with(item: object) -> Any:
        if inspect.ismemberdescriptor(slot):
            slot.__set__(probe, item)
        else:
            vars(probe)[name] = item
        return convert(probe)

    with suppress(Exception):  # a converter that raises has read the field
        if (probe := copy.copy(value)) is not value:
            if (other := converted_with(object())) == written:
                return bool(converted_with(None) == written)
            return type(other) in (list, tuple, dict) and len(other) > len(written) and is_at_default(value, name)
    return False


def is_array(kind: type) -> bool:
    """True for the arrays of numpy, whose `writeable` flag a snapshot stores."""
    return issubclass(kind, getattr(sys.modules.get("numpy"), "ndarray", ()))


def fields_reader(kind: type) -> Callable[[Any], dict[str, Any]] | None:
    """Return a function that reads what the converter of `kind` must bring back. None if the class declares nothing."""
    names = [name for name, counts in declared_fields(kind).items() if counts]
    return (lambda value: {name: getattr(value, name, None) for name in names}) if names else None
