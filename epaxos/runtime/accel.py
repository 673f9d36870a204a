"""Which hot paths are compiled. `epaxos --version` says so.

A compiled module is used if it was built, unless `EPAXOS_PURE=1` is set. Most have one source in `ext/`, which Python
otherwise interprets. The others have a twin in Python that passes the same tests, and `choose` picks one of the two.
"""

import importlib
import os
from functools import cache
from importlib.machinery import ExtensionFileLoader
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

FORCED_PURE: Final = os.environ.get("EPAXOS_PURE", "") not in ("", "0")

_chosen: dict[str, str] = {}


def choose[T](module: str, name: str, pure: T) -> T:
    """Return `name` from the compiled module `epaxos._ext.<module>` if there is one, else `pure`."""
    compiled: Any = None
    if not FORCED_PURE:
        try:
            compiled = getattr(importlib.import_module(f"epaxos._ext.{module}"), name)
        except ModuleNotFoundError:
            compiled = None
    _chosen[f"{module}.{name}"] = "pure" if compiled is None else "compiled"
    return pure if compiled is None else compiled


@cache
def _single_sources() -> dict[str, str]:
    """Return "compiled" or "pure" for each `.py` of `ext/` that can be compiled, without importing it."""
    (folder,) = importlib.import_module("epaxos._ext").__path__
    names = {path.stem for path in Path(folder).glob("*.py")} - {"__init__", "raw"}
    specs = {name: find_spec(f"epaxos._ext.{name}") for name in names}
    return {
        name: "compiled" if spec and isinstance(spec.loader, ExtensionFileLoader) else "pure"
        for name, spec in specs.items()
    }


def in_use() -> dict[str, str]:
    """Return "compiled" or "pure" for each module with one source, and for each `module.name` chosen so far."""
    return _single_sources() | _chosen


def summary() -> str:
    """Return one word for people: compiled, pure or mixed."""
    kinds = set(in_use().values())
    return kinds.pop() if len(kinds) == 1 else "mixed"


def in_words() -> str:
    """Return `summary` as a sentence."""
    return {
        "compiled": "its hot paths are compiled",
        "pure": "its hot paths run as pure Python, which is slower",
        "mixed": "some of its hot paths run as pure Python, which is slower",
    }[summary()]


def py_quick[T](cls: type[T]) -> type[T]:
    """Mark a dataclass with slots, or a named tuple, that every turn creates. The compiled version makes it cheaper."""
    return cls


quick: Final = choose("values", "quick", py_quick)
