"""List the operands of `and` and `or` in EPaxos that never decide: `python -m tests.search operands [SEEDS [TEST…]]`.

An operand *decides* when its expression would have another value without it. If it never does, it can be deleted and no
check notices, although its line has run. By default this runs the seeds of `.ci/run`, and its tests that drive whole
engines in this process. The list is for a reader, and fails nothing: an operand on it needs a test, or is needless.

To see whether a later operand would have given the same value, that operand is evaluated too. One with a call is not,
since the call may have an effect. So the list may lack an operand, but has none that decides.
"""

import ast
import copy
import importlib
import sys
from collections.abc import Callable, Iterator
from types import CodeType
from typing import Final, NamedTuple, TypeVar

import pytest

from tests.search import explain_if_asked
from tests.support.levels import ROOT
from tests.support.rewriting import rewrite_imports

PACKAGE: Final = "epaxos.protocols.epaxos"
SEEDS: Final = 70
TESTS: Final = ("tests/unit/protocols", "tests/unit/engine", "tests/search/sim")

T = TypeVar("T")


class Operand(NamedTuple):
    """One operand in the source."""

    path: str
    line: int
    is_of_or: bool
    text: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: {'or' if self.is_of_or else 'and'} {self.text}"


class Operands(ast.NodeTransformer):
    """Rewrites modules so that each operand reports its values, and keeps those operands that have decided."""

    def __init__(self) -> None:
        self._operands: list[Operand] = []
        self._deciding: set[int] = set()
        self._path = ""

    def compile(self, source: str | bytes, path: str) -> CodeType:
        """Return the code of a module. Its globals must have `watch` under the name `_watch`."""
        self._path = path
        return compile(ast.fix_missing_locations(self.visit(ast.parse(source))), path, "exec", dont_inherit=True)

    def watch(self, number: int, value: T, others: Callable[[], object]) -> T:
        """Record the value of an operand, and return it. `others` evaluates the expression's later operands."""
        if number not in self._deciding and bool(value) == self._operands[number].is_of_or:
            try:
                without = others()
                is_needless = value == (bool(without) if isinstance(value, bool) else without)
            except Exception:  # noqa: BLE001  # the operand guards a later one, as in `x is None or x.size`
                is_needless = False
            if not is_needless:
                self._deciding.add(number)
        return value

    def undecided(self) -> list[Operand]:
        """Return the operands that have not decided so far."""
        return sorted(each for number, each in enumerate(self._operands) if number not in self._deciding)

    def visit_Assert(self, node: ast.Assert) -> ast.AST:
        return node  # only a bug makes its operands decide

    def visit_BoolOp(self, node: ast.BoolOp) -> ast.AST:
        node.values = list(self._watched(node))
        return node

    def _watched(self, node: ast.BoolOp) -> Iterator[ast.expr]:
        is_of_or = isinstance(node.op, ast.Or)
        for at, value in enumerate(node.values):
            if isinstance(value, ast.Constant | ast.Tuple):  # a default, as in `size or 0`
                yield value
                continue
            number = len(self._operands)
            self._operands.append(Operand(self._path, value.lineno, is_of_or, ast.unparse(value)))
            later = [ast.unparse(each) for each in node.values[at + 1 :] if _has_no_effect(each)]
            others = f" {'or' if is_of_or else 'and'} ".join(f"({each})" for each in (not is_of_or, *later))
            call = ast.parse(f"_watch({number}, None, lambda: {others})", mode="eval").body
            assert isinstance(call, ast.Call)
            for each in ast.walk(call):
                ast.copy_location(each, value)
            call.args[1] = self.visit(copy.deepcopy(value))
            yield call


def _has_no_effect(node: ast.expr) -> bool:
    return not any(isinstance(each, ast.Call | ast.NamedExpr) for each in ast.walk(node))


def watch_package(operands: Operands) -> None:
    """Import every module of `PACKAGE` with its operands watched. Nothing may have imported it before."""
    rewrite_imports(PACKAGE, operands.compile, {"_watch": operands.watch})
    for path in sorted(ROOT.joinpath(*PACKAGE.split(".")).rglob("[!_]*.py")):
        importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))


def main(seeds: str = str(SEEDS), *tests: str) -> None:
    operands = Operands()
    watch_package(operands)
    from epaxos.testing.sim.seeds import run_seeds  # it imports the package

    has_failed = bool(pytest.main(["-q", "--tb=no", "--part", "quick", "--part", "thorough", *(tests or TESTS)]))
    for result in run_seeds(range(1, int(seeds) + 1)):
        has_failed |= bool(result.violations)
    if has_failed:
        print("a test or a seed has failed while it was watched, so the list may be wrong")
    undecided = operands.undecided()
    for operand in undecided:
        print(str(operand).removeprefix(f"{ROOT}/"))
    print(f"{len(undecided)} operands have never decided")


if __name__ == "__main__":
    explain_if_asked(__doc__)
    main(*sys.argv[1:])
