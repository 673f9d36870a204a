"""Run `raft_by_chance` in a process in which some lines of the package say something else.

    python raft_sabotaged.py SEEDS '[[module, old, new], …]'

Prints the first error, or nothing. It is a process of its own, so that the edits are in place before anything of
`epaxos` is imported.
"""

from __future__ import annotations

import importlib.util
import json
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


def main(seeds: int, edits: list[tuple[str, str, str]]) -> None:
    """Run seeds until one fails."""
    spec = importlib.util.spec_from_file_location("process", ROOT / "epaxos/testing/mutants/process.py")
    assert spec is not None and spec.loader is not None
    process = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(process)
    by_module: dict[str, list[tuple[str, str]]] = {}
    for module, old, new in edits:
        by_module.setdefault(module, []).append((old, new))
    sys.meta_path.insert(0, process._Finder(by_module))
    sys.path[0] = str(ROOT)
    from tests.unit.protocols.raft_by_chance import run

    for seed in range(seeds):
        try:
            run(seed)
        except Exception as error:  # noqa: BLE001  # whatever the bug leads to
            print(f"seed {seed}: {type(error).__name__}: {error}")
            return


if __name__ == "__main__":
    main(int(sys.argv[1]), json.loads(sys.argv[2]))
