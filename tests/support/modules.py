"""The modules of the package, and what each imports."""

import ast
import os
from functools import cache
from pathlib import Path
from typing import Final

import epaxos

ROOT: Final = Path(epaxos.__file__).parent


def _modules() -> dict[str, Path]:
    """Return every module of the package by its name. `bench`, `topology` and `_ext` are symbolic links."""
    found = {}
    for path in (path for folder, _, _ in os.walk(ROOT, followlinks=True) for path in Path(folder).glob("*.py")):
        parts = ("epaxos", *path.relative_to(ROOT).with_suffix("").parts)
        found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    return found


MODULES: Final = _modules()


def imported(source: str) -> set[str]:
    """Return the modules that `source` imports, inside functions and for type checkers too."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.module is not None and not node.level
            inside = {f"{node.module}.{alias.name}" for alias in node.names}
            found |= inside & MODULES.keys() or {node.module}
    return found


@cache
def imports() -> dict[str, set[str]]:
    """Return what each module of the package imports."""
    return {name: imported(path.read_text(encoding="utf-8")) - {name} for name, path in MODULES.items()}
