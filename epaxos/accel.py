"""The choice between a compiled module and its pure-Python fallback.

Every Cython module has a pure-Python fallback that means the same and passes the same tests. The compiled one is used
if it was built, unless `EPAXOS_PURE=1` is set. `epaxos --version` says which is in use.
"""

from __future__ import annotations

import importlib
import os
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


def in_use() -> dict[str, str]:
    """Return module.name -> "compiled" or "pure" for everything chosen so far."""
    return dict(_chosen)


def summary() -> str:
    """Return one word for people: compiled, pure or mixed."""
    kinds = set(_chosen.values())
    return kinds.pop() if len(kinds) == 1 else "mixed" if kinds else "pure"


def in_words() -> str:
    """Return `summary` as a sentence."""
    return {
        "compiled": "its hot paths are compiled",
        "pure": "its hot paths run as pure Python, which is slower",
        "mixed": "some of its hot paths run as pure Python, which is slower",
    }[summary()]
