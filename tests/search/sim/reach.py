"""Count the seeds that reach each state which an invariant judges: `python -m tests.search reach [SEEDS [JOBS]]`.

An invariant raises under an `if`. A seed reaches that state if it evaluates the last condition of that `if`: all that
stands before it only selects the state. The program fails if a state is so rare that a catch would hang on a few seeds.
Each load that the mix lacks adds a tenth as many seeds.
"""

import ast
import inspect
import os
import sys
from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import product
from types import CodeType, ModuleType
from typing import Final

from epaxos.testing.invariants import ALL
from epaxos.testing.sim.seeds import run_seeds, spare_collector
from epaxos.testing.sim.workers import as_ready
from tests.search import explain_if_asked
from tests.support.levels import LOADS

SHARE_MIN: Final = 0.02
SHOWN: Final = 20
UNCOUNTED: Final = {
    "AtMostOnce.finished": "the first condition is the breach, and the last one permits it",
    "DurableEntries.holds": "the first condition is the breach, and the last one permits it",
    "RegisteredForEver._answer": "the second condition is the breach, and the last one permits it",
    "SpentSlots._check": "the loop has no turn unless a slot is above the owner's disk",
    "LeasedOrder.applied": "the loop has no turn unless a write has passed another",
}
"""Methods with a last condition that correct code hardly reaches, although they judge often."""

_reached: set[str] = set()


def _codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from _codes(each)


def _instrument(module: ModuleType) -> list[str]:
    """Let the methods of a module note each judgement in `_reached`, and return the names of the judgements."""
    tree, names = ast.parse(inspect.getsource(module)), []
    classes = (each for each in tree.body if isinstance(each, ast.ClassDef))
    methods = ((f"{kind.name}.{getattr(each, 'name', '')}", each) for kind in classes for each in kind.body)
    for method, node in [(name, each) for name, body in methods if name not in UNCOUNTED for each in ast.walk(body)]:
        if isinstance(node, ast.If) and any(isinstance(each, ast.Raise) for each in node.body):
            is_and = isinstance(node.test, ast.BoolOp) and isinstance(node.test.op, ast.And)
            *selecting, last = node.test.values if is_and else [node.test]
            names.append(f"{method}: {ast.unparse(node.test)}")
            note = ast.parse(f"not _note({names[-1]!r})", mode="eval").body
            node.test = ast.BoolOp(ast.And(), [*selecting, note, last])
    codes = {each.co_qualname: each for each in _codes(compile(ast.unparse(tree), module.__name__, "exec"))}
    vars(module)["_note"] = _reached.add
    for _, kind in inspect.getmembers(module, inspect.isclass):
        for _, function in inspect.getmembers(kind, inspect.isfunction):
            if function.__globals__ is vars(module) and function.__code__.co_qualname in codes:
                function.__code__ = codes[function.__code__.co_qualname]
    return names


@cache
def judgements() -> list[str]:
    """Instrument all invariants, once in a process."""
    modules = {sys.modules[base.__module__] for kind in ALL for base in kind.__mro__[:-1]}
    return [name for module in modules for name in _instrument(module)]


def reached_by(run: tuple[int, str | None]) -> set[str]:
    """Run a seed with a load, or with that of the mix."""
    seed, load = run
    judgements()
    _reached.clear()
    (result,) = run_seeds([seed], load=load)
    assert not result.violations, result.violations[0]
    return _reached.copy()


def main(seeds: int = 400, jobs: int = os.cpu_count() or 1) -> int:
    counts = Counter(dict.fromkeys(judgements(), 0))
    runs = [*product(range(1, seeds + 1), [None]), *product(range(1, seeds // 10 + 1), LOADS)]
    for _, reached in as_ready(reached_by, runs, jobs, spare_collector):
        counts.update(reached)
    for name, count in reversed(counts.most_common()[-SHOWN:]):
        print(f"{count:4} {name[:150]}")
    rare = sum(count < SHARE_MIN * len(runs) for count in counts.values())
    print(f"{rare} of {len(counts)} states are reached by fewer than {SHARE_MIN:.0%} of {len(runs)} seeds")
    return 1 if rare else 0


if __name__ == "__main__":
    explain_if_asked(__doc__)
    sys.exit(main(*map(int, sys.argv[1:])))
