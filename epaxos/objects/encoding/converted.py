"""What is known about a converted value without asking its converter.

A converter cannot check itself. If it omits `Crew.hours`, a crew and its copy convert to the same value, and yet a
restarted replica has lost the hours. Only declared fields count, since any other attribute may be a cache.
"""

from __future__ import annotations

import dataclasses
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


def _is_of(kind: type, module: str, *classes: str) -> bool:
    return issubclass(kind, tuple(getattr(sys.modules.get(module), each, ()) for each in classes))


def is_array(kind: type) -> bool:
    """True for the arrays of numpy."""
    return _is_of(kind, "numpy", "ndarray")


def content_reader(kind: type) -> Callable[[Any], dict[str, Any]] | None:
    """Return a function that reads what the converter of `kind` must bring back. None if that is unknown."""
    if is_array(kind):
        return lambda array: {"dtype": array.dtype.str, "shape": array.shape}  # `remarks.py` restores `writeable`
    if _is_of(kind, "pandas", "DataFrame"):
        return lambda frame: {"dtypes": [str(each) for each in frame.dtypes]}
    if _is_of(kind, "pandas", "Series"):
        return lambda series: {"dtype": str(series.dtype)}
    if _is_of(kind, "sortedcontainers", "SortedDict", "SortedList", "SortedSet"):
        return lambda items: {"key": items.key is not None, "order": list(items)}
    names = [name for name, counts in declared_fields(kind).items() if counts]
    return (lambda value: {name: getattr(value, name, None) for name in names}) if names else None
