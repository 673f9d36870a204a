"""Exit with 1 unless every module of `ext/` was compiled for this Python.

An installation tolerates a failed compilation. The tests would then compare pure Python with itself, and pass.
"""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path

if __name__ == "__main__":
    sources = sorted((Path(__file__).parents[1] / "ext").glob("*.pyx"))
    if missing := [source.name for source in sources if find_spec(f"epaxos._ext.{source.stem}") is None]:
        sys.exit(f"not compiled: {', '.join(missing)}. `pip install --verbose --editable .` shows the errors")
