"""Exit with 1 unless every module of `ext/` was compiled for this Python.

An installation tolerates a failed compilation. The tests would then compare pure Python with itself, and pass.
"""

from __future__ import annotations

import sys
from importlib.machinery import ExtensionFileLoader
from importlib.util import find_spec
from pathlib import Path

SOURCES = [
    path
    for path in sorted((Path(__file__).parents[1] / "ext").iterdir())
    if path.suffix in (".py", ".pyx") and path.stem not in ("__init__", "raw")
]


def is_compiled(source: Path) -> bool:
    spec = find_spec(f"epaxos._ext.{source.stem}")
    return spec is not None and isinstance(spec.loader, ExtensionFileLoader)


if __name__ == "__main__" and (missing := [source.name for source in SOURCES if not is_compiled(source)]):
    sys.exit(f"not compiled: {', '.join(missing)}. `pip install --verbose --editable .` shows the errors")
