"""How public names are found: on first use, and by entry points."""

import importlib
import sys
from collections.abc import Callable, Mapping


def entry_points(group: str) -> list[tuple[str, str]]:
    """Return the name and the `module:name` of each entry point of installed packages in a group, sorted."""
    from importlib import metadata  # it takes several milliseconds

    return sorted({(point.name, point.value) for point in metadata.entry_points(group=group)})


def on_first_use(package: str, homes: Mapping[str, str]) -> Callable[[str], object]:
    """Return the `__getattr__` of a package that exports the names of `homes`, each from its module."""

    def find(name: str) -> object:
        if name not in homes:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        value = getattr(importlib.import_module(homes[name]), name)
        setattr(sys.modules[package], name, value)
        return value

    return find
