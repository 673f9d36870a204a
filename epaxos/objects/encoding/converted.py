"""What is known about a converted value without asking its converter.

A converter cannot check itself. If it omits `Crew.hours`, a crew and its copy convert to the same value, and yet a
restarted replica has lost the hours. Only declared fields count, since any other attribute may be a cache.
`likeness.py` warns of the rest.
"""

import dataclasses
import sys
from collections.abc import Callable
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


def is_array(kind: type) -> bool:
    """True for the arrays of numpy, whose `writeable` flag a snapshot stores."""
    return issubclass(kind, getattr(sys.modules.get("numpy"), "ndarray", ()))


def fields_reader(kind: type) -> Callable[[Any], dict[str, Any]] | None:
    """Return a function that reads what the converter of `kind` must bring back. None if the class declares nothing."""
    names = [name for name, counts in declared_fields(kind).items() if counts]
    return (lambda value: {name: getattr(value, name, None) for name in names}) if names else None
