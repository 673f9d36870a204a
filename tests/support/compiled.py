"""Exit with 1 unless every module of `ext/` was compiled for this Python.

An installation tolerates a failed compilation. The tests would then compare pure Python with itself, and pass.
"""

import sys
from importlib.machinery import ExtensionFileLoader
from importlib.util import find_spec
from pathlib import Path

EXT = Path(__file__).parents[2] / "ext"
_BY_NAME = {path.stem: path for pattern in ("*.py", "*.pyx") for path in sorted(EXT.glob(pattern))}
SOURCES = [path for name, path in _BY_NAME.items() if name not in ("__init__", "raw")]
"""What `setup.py` compiles."""


def is_compiled(source: Path) -> bool:
    spec = find_spec(f"epaxos._ext.{source.stem}")
    return spec is not None and isinstance(spec.loader, ExtensionFileLoader)


if __name__ == "__main__" and (missing := [source.name for source in SOURCES if not is_compiled(source)]):
    sys.exit(f"not compiled: {', '.join(missing)}. `pip install --verbose --editable .` shows the errors")
