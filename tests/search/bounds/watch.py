"""Finds the bounds in the source of a package, and notes which of them a run crosses.

A *bound* is a field of the limits, or a constant that the code compares by size. Times and versions are left out. So is
a constant that only a library enforces, such as the size of a cache.

Wherever the code loads a bound, it gets a `Marked` number, which tells the outcome of each comparison. A bound is
*crossed* once one comparison has had both outcomes. So a test may shrink a bound, and a comparison of two fixed
settings does not count. A bound that the code also uses as an estimate may be credited with the comparisons of that
estimate.
"""

import ast
import importlib
import math
import operator
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from types import CodeType
from typing import Any, Final

from tests.support.levels import ROOT
from tests.support.rewriting import rewrite_imports

Note = Callable[[object, object], None]
"""Takes a comparison in the code, and its outcome."""

LIMITS: Final = ("InternalLimits", "LimitsConfig")
"""The classes whose fields are bounds."""
_NO_SIZE: Final = re.compile(
    r"(^|_)(NS|US|MS|S|SINCE|VERSIONS?|OP|NEVER|SHARE|TRIPS|LEASES|DOUBLINGS)(_M(AX|IN))?$", re.IGNORECASE
)
_FACTOR_MAX: Final = 16
"""Half a bound or twice a bound still stands for it. A bound that is divided by a size is another quantity."""
_ORDERS: Final = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)


class Marked(int):
    """A bound, or a number that is computed from one, such as the room that is left below it."""

    note: Note
    __hash__ = int.__hash__

    @classmethod
    def of(cls, value: Any, note: Note) -> Any:
        """Return the value, marked if it is an integer."""
        if type(value) is int:
            (value := cls(value)).note = note
        return value

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        return int, (int(self),)


def _comparing(name: str) -> Callable[[Marked, Any], Any]:
    plain = getattr(int, name)

    def compare(self: Marked, other: Any) -> Any:
        outcome = plain(self, other) if isinstance(other, int) else getattr(operator, name)(int(self), other)
        frame = sys._getframe(1)
        for each in self, other:
            if type(each) is Marked:
                each.note((id(frame.f_code), frame.f_lasti, name), outcome)
        return outcome

    return compare


def _computing(name: str) -> Callable[[Marked, Any], Any]:
    plain = getattr(int, name)
    most = _FACTOR_MAX if "mul" in name or "div" in name else math.inf

    def compute(self: Marked, other: Any) -> Any:
        result = plain(self, other)
        return Marked.of(result, self.note) if type(result) is int and int(other) <= most else result

    return compute


for _name in "lt", "le", "gt", "ge", "eq", "ne":
    setattr(Marked, f"__{_name}__", _comparing(f"__{_name}__"))
for _name in "add", "radd", "sub", "rsub", "mul", "rmul", "floordiv":
    setattr(Marked, f"__{_name}__", _computing(f"__{_name}__"))


def _type(value: object) -> type:
    """Stand in for `type`, so that a marked number passes for an integer."""
    return int if type(value) is Marked else type(value)


def _cut(items: Sequence[Any], start: int | None, end: int) -> Sequence[Any]:
    """Stand in for a slice, which compares its end with the length."""
    return items[start : min(end, len(items))]


class Watch:
    """The bounds of the package in a folder, and the crossings since the last `begin`."""

    def __init__(self, folder: Path, left_out: tuple[str, ...] = ()) -> None:
        """`left_out` has the subpackages that do not count."""
        self._folder = folder
        found = folder.rglob("*.py", recurse_symlinks=True)
        paths = [path for path in found if path.relative_to(folder).parts[0] not in left_out]
        trees = {self._module(path): ast.parse(path.read_bytes()) for path in paths}
        self._fields = {name for tree in trees.values() for name in _fields(tree) if not _NO_SIZE.search(name)}
        self._defined = {module: dict(self._names(module, tree)) for module, tree in trees.items()}
        self.bounds = {f"limits.{name}" for name in self._fields}
        """The names of all bounds, such as `limits.window` and `peers.links.MAX_STRANGERS`."""
        for module, tree in trees.items():
            names = (self._constant(module, each.id) for each in _compared(tree) if not _NO_SIZE.search(each.id))
            self.bounds.update(filter(None, names))
        self._outcomes: dict[object, object] = {}
        self.crossed: set[str] = set()
        self.names = {"_watch_mark": self._mark, "_watch_type": _type, "_watch_cut": _cut}
        """The globals that the code of `compile` needs."""

    def begin(self) -> None:
        """Forget all comparisons so far."""
        self.crossed = set()
        self._outcomes.clear()

    def _mark(self, bound: str, value: object) -> object:
        """Return the value that the code gets for a bound."""
        return value if bound in self.crossed else Marked.of(value, partial(self._note, bound))

    def _note(self, bound: str, comparison: object, outcome: object) -> None:
        if self._outcomes.setdefault((bound, comparison), outcome) != outcome:
            self.crossed.add(bound)

    def compile(self, source: bytes, path: str) -> CodeType:
        """Return the code of a module."""
        tree = ast.parse(source)
        if (module := self._module(Path(path))) in self._defined:
            tree = ast.fix_missing_locations(_Marking(partial(self._bound, module)).visit(tree))
        return compile(tree, path, "exec", dont_inherit=True)

    def _module(self, path: Path) -> str:
        return ".".join(path.relative_to(self._folder).with_suffix("").parts).removesuffix(".__init__")

    def _names(self, module: str, tree: ast.Module) -> Iterator[tuple[str, tuple[str, str]]]:
        """Yield each constant of a module that may be a number, with the module and the name that it comes from."""
        modules = {}
        for node in tree.body:
            match node:
                case ast.ImportFrom(module=str(source)):
                    modules |= {each.name: f"{source}.{each.name}".partition(".")[2] for each in node.names}
                    source = source.removeprefix(f"{self._folder.name}.")
                    yield from ((each.asname or each.name, (source, each.name)) for each in node.names)
                case ast.Assign(
                    [ast.Name(name)], ast.Call(ast.Attribute(attr="declare"), [_, ast.Attribute(ast.Name(home), same)])
                ) if home in modules:
                    yield name, (modules[home], same)  # a module of `ext/` keeps another one's constant as a C integer
                case ast.Assign([ast.Name(name)], ast.Call(ast.Attribute(attr="declare"), [_, ast.Name(same)])):
                    yield name, (module, same)  # or its own, since other modules cannot import a C integer
                case ast.AnnAssign(target=ast.Name(name), value=value) | ast.Assign([ast.Name(name)], value):
                    if name.isupper() and _is_integer(value):
                        yield name, (module, name)

    def _constant(self, module: str, name: str) -> str:
        """Return the full name of a constant that a module uses, or an empty text."""
        origin = self._defined.get(module, {}).get(name)
        if origin == (module, name):
            return f"{module}.{name}"
        return self._constant(*origin) if origin else ""

    def _bound(self, module: str, node: ast.Name | ast.Attribute) -> str:
        """Return the bound that an expression loads, or an empty text."""
        if isinstance(node, ast.Name):
            return name if (name := self._constant(module, node.id)) in self.bounds else ""
        is_limit = node.attr in self._fields and re.search("(?i)(limits|internal)$", ast.unparse(node.value))
        return f"limits.{node.attr}" if is_limit else ""


def watch_all() -> Watch:
    """Watch the bounds of the package that ships, with the pure versions of its compiled modules."""
    watch = Watch(ROOT / "epaxos", left_out=("testing", "bench", "topology"))
    rewrite_imports("epaxos", watch.compile, watch.names)
    os.environ["EPAXOS_PURE"] = "1"
    importlib.import_module("epaxos.runtime.accel")
    del os.environ["EPAXOS_PURE"]  # or conftest.py would leave out the tests that name their version
    return watch


class _Marking(ast.NodeTransformer):
    """Passes each bound that is loaded through `Watch._mark`."""

    def __init__(self, bound_of: Callable[[ast.Name | ast.Attribute], str]) -> None:
        self._bound_of = bound_of
        self._is_in_function = False

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> ast.AST:
        node.body = self._visit_body(node.body)
        return node

    def visit_AsyncFunctionDef(self, node: ast.AsyncFunctionDef) -> ast.AST:
        return self.visit_FunctionDef(node)

    def visit_Lambda(self, node: ast.Lambda) -> ast.AST:
        (node.body,) = self._visit_body([node.body])
        return node

    def _visit_body(self, body: list[Any]) -> list[Any]:
        """Mark only within functions: a constant that is computed from a bound is a bound of its own."""
        was_in_function = self._is_in_function
        self._is_in_function = True
        body = [self.visit(each) for each in body]
        self._is_in_function = was_in_function
        return body

    def visit_Compare(self, node: ast.Compare) -> ast.AST:
        match node:
            case ast.Compare(ast.Call(ast.Name("type") as function), [_], [ast.Name("int")]):
                function.id = "_watch_type"
        return self.generic_visit(node)

    def visit_Subscript(self, node: ast.Subscript) -> ast.AST:
        match self.generic_visit(node):
            case ast.Subscript(value, ast.Slice(lower, ast.expr() as upper, None), ast.Load()):
                if "_watch_mark(" in ast.unparse(upper):
                    arguments = [value, lower or ast.Constant(None), upper]
                    return ast.copy_location(ast.Call(ast.Name("_watch_cut", ast.Load()), arguments), node)
        return node

    def visit_MatchValue(self, node: ast.MatchValue) -> ast.AST:
        return node  # a pattern has no calls

    def visit_Name(self, node: ast.Name | ast.Attribute) -> ast.AST:
        if self._is_in_function and isinstance(node.ctx, ast.Load) and (bound := self._bound_of(node)):
            return ast.copy_location(ast.Call(ast.Name("_watch_mark", ast.Load()), [ast.Constant(bound), node]), node)
        return self.generic_visit(node)

    def visit_Attribute(self, node: ast.Attribute) -> ast.AST:
        return self.visit_Name(node)


def _fields(tree: ast.Module) -> Iterator[str]:
    for node in tree.body:
        if isinstance(node, ast.ClassDef) and node.name in LIMITS:
            yield from (ast.unparse(each.target) for each in node.body if isinstance(each, ast.AnnAssign))


def _is_integer(node: ast.expr | None) -> bool:
    """True for an integer, another constant, or a sum or product of those."""
    match node:
        case ast.Constant(value):
            return type(value) is int
        case ast.BinOp(left, op, right):
            return not isinstance(op, ast.Div) and _is_integer(left) and _is_integer(right)
    return isinstance(node, ast.Name | ast.Attribute)


def _compared(tree: ast.Module) -> Iterator[ast.Name]:
    """Yield the names that are compared by size, also by `min` or a slice. An assertion has only one outcome."""
    asserted = {each for node in ast.walk(tree) if isinstance(node, ast.Assert) for each in ast.walk(node)}
    for node in ast.walk(tree):
        match node:
            case ast.Compare(left, ops, others) if isinstance(ops[0], _ORDERS) and node not in asserted:
                operands = [left, *others]
            case ast.Call(ast.Name("min"), operands):
                pass
            case ast.Slice(None, ast.Name(name) as end) if "MAX" in name:  # other slices cut the fields of a format
                operands = [end]
            case _:
                continue
        for operand in operands:
            yield from _scaled(operand)


def _scaled(node: ast.expr) -> Iterator[ast.Name]:
    """Yield the name in `BOUND`, `BOUND - used`, `BOUND // 2` or `scale * BOUND`."""
    match node:
        case ast.Name():
            yield node
        case ast.BinOp(left, ast.Sub() | ast.FloorDiv()):
            yield from _scaled(left)
        case ast.BinOp(_, ast.Mult(), right):
            yield from _scaled(right)
