"""List the functions that neither the tests nor the seeds of `.ci/run` run: `python -m tests.search unrun [TEST…]`.

With tests, it runs only those. It counts what child processes run, unless they are killed. The list is for a reader,
and fails nothing: a function on it needs a test, unless the release check runs it.
"""

import ast
import os
import subprocess
import sys
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path

from tests.search import explain_if_asked
from tests.support.levels import CHANGE, PYTEST, ROOT

SOURCES = ("epaxos", "bench", "topology")


def unrun(node: ast.AST, lines: Collection[int], prefix: str = "") -> Iterator[str]:
    """Yield the functions below a node of whose body no line has run. One of an interface has nothing to run."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield from unrun(child, lines, f"{prefix}{child.name}." if isinstance(child, ast.ClassDef) else prefix)
            continue
        body = [each for each in child.body if not isinstance(each, ast.Expr) or type(each.value) is not ast.Constant]
        if body and not any(line in lines for line in range(body[0].lineno, body[-1].end_lineno + 1)):
            yield prefix + child.name
        else:
            yield from unrun(child, lines, f"{prefix}{child.name}.")


def main(*tests: str) -> None:
    import coverage  # the extra `test` lacks it, and a test imports this module

    seeds = () if tests else ("epaxos sim --seeds 1..50", CHANGE.parts["seeds"], CHANGE.parts["operations"])
    with tempfile.TemporaryDirectory() as folder:
        sources = ",".join(str(ROOT / name) for name in SOURCES)
        (settings := Path(folder, "settings")).write_text(
            f"[run]\nparallel = true\nsigterm = true\npatch = _exit\nsource = {sources}\ndata_file = {folder}/data\n"
            "disable_warnings = no-data-collected, module-not-measured, couldnt-parse\n"
        )
        traced = os.environ | {"COVERAGE_PROCESS_START": str(settings)}
        for command in f"{PYTEST} --part quick --part thorough --tb=no {' '.join(tests)}", *seeds:
            # The pipe ends with the last child. One of `multiprocessing` outlives its parent, then renames its data.
            done = subprocess.run(command, shell=True, env=traced, stderr=subprocess.PIPE, text=True)
            sys.stderr.write(done.stderr)
            if done.returncode:
                print(f"`{command}` has failed while it was traced, so the list may be too long")
        measured = coverage.Coverage(config_file=settings)
        measured.combine(strict=True)
        count = 0
        for path in sorted({path.resolve() for name in SOURCES for path in (ROOT / name).rglob("*.py")}):
            if names := list(unrun(ast.parse(path.read_bytes()), set(measured.get_data().lines(str(path)) or ()))):
                print(f"{path.relative_to(ROOT)}: {', '.join(names)}")
                count += len(names)
    print(f"{count} functions have not run")


if __name__ == "__main__":
    explain_if_asked(__doc__)
    main(*sys.argv[1:])
