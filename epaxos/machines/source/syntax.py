"""What one statement says and names, without its layout and without what differs between versions of Python."""

from __future__ import annotations

import ast
import functools
import hashlib
import re
import warnings
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any, Final, NamedTuple

FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
IMPORTS: Final = (ast.Import, ast.ImportFrom)
_COMPREHENSIONS: Final = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_SCOPES: Final = (*FUNCTIONS, ast.Lambda, ast.ClassDef, *_COMPREHENSIONS)
_IGNORED: Final = ("ctx", "kind", "type_comment")
_LOGS: Final = re.compile(r"(?i)print|_*(log|logger|logging)\.(debug|info|warning|error|exception|critical)")
_HARMLESS: Final = ("len", "repr", "str")
_CONSOLE: Final = ("sys.stdout", "sys.stderr", "stdout", "stderr")
_GETTERS: Final = ("getattr", "hasattr", "setattr", "attrgetter", "methodcaller")
"""The functions that take the name of an attribute as a text."""
_IN_FORMAT: Final = re.compile(r"\{\w*(\.[\w.]+)")


class Summary(NamedTuple):
    """One statement, as the search needs it."""

    digest: str
    names: set[str]
    """The names that it takes from the scopes around it."""
    attributes: set[tuple[str, str]]
    """Each attribute that it uses, after the attribute that holds the object: `[]` for an item, or else empty."""
    imports: list[ast.Import | ast.ImportFrom]
    has_assert: bool


@functools.lru_cache(maxsize=64)
def parse(text: str) -> list[ast.stmt]:
    """Return the statements of a module. It has none if it is no valid Python, and so cannot have been imported."""
    with warnings.catch_warnings(action="ignore"):  # the import has given them already
        try:
            return ast.parse(text).body
        except SyntaxError, ValueError:
            return []


def summary_of(statement: ast.AST) -> Summary:
    """Walk a statement in a fixed order. There is no recursion, since a long sum is a deep tree."""
    found = Summary("", set(), set(), [], False)
    words: list[str] = []
    left: list[tuple[Any, frozenset[str]]] = [(statement, frozenset())]
    while left:
        node, local = left.pop()
        if isinstance(node, list):
            words.append(f"[{len(node)}")
            left += [(each, local) for each in reversed(node)]
        elif isinstance(node := _plain(node), ast.Constant):
            words.append(hex(node.value) if type(node.value) is int else ascii(node.value))
            found.attributes.update(_attributes_in(" ".join(_IN_FORMAT.findall(words[-1]))))
        elif isinstance(node, ast.AST):
            inner = local | _bound_in(node) if isinstance(node, _SCOPES) else local
            fields = _fields(node, inner)
            words.append(f"{type(node).__name__}({' '.join(fields)})")
            for name, value in reversed(fields.items()):
                left.append((value, inner if name == "body" or isinstance(node, _COMPREHENSIONS) else local))
            _note(node, local, found)
        else:
            words.append(ascii(node))
    has_assert = "__debug__" in found.names or any(each.startswith("Assert(") for each in words)
    digest = hashlib.blake2b("\n".join(words).encode(), digest_size=16).hexdigest()
    return found._replace(digest=digest, has_assert=has_assert)


def _fields(node: ast.AST, local: frozenset[str]) -> dict[str, Any]:
    """Return the fields that count, by name. Empty ones do not, since a later Python has further fields."""
    fields = {
        name: [each for each in value if not _is_idle(each, local)] if isinstance(value, list) else value
        for name, value in ast.iter_fields(node)
        if name not in _IGNORED
    }
    return {name: fields[name] for name in sorted(fields) if not _is_empty(fields[name])}


def _is_empty(value: object) -> bool:
    """A flag that is not set is 0, such as `is_lazy` of an import. False is the value of `case False`."""
    return value is not False and value in (None, [], 0)


def _plain(node: Any) -> Any:
    """Join the texts of an f-string, which each Python cuts in its own way."""
    if not isinstance(node, ast.JoinedStr):
        return node
    values: list[Any] = []
    for is_text, run in groupby(node.values, lambda each: isinstance(each, ast.Constant)):
        if not is_text:
            values += run
        elif text := "".join(vars(each)["value"] for each in run):
            values.append(ast.Constant(text))
    if any(not isinstance(each, ast.Constant) for each in values):
        return ast.JoinedStr(values)
    return values[0] if values else ast.Constant("")


def _is_idle(node: Any, local: frozenset[str] = frozenset()) -> bool:
    """True for `pass`, a docstring, and a line such as `log.info(…)` whose arguments call nothing of the program.

    A `log` among the `local` names may be a part of the state, and so may a file that `print` writes to.
    """
    if not isinstance(node, ast.Expr):
        return isinstance(node, ast.Pass)
    if not isinstance(call := node.value, ast.Call):
        return isinstance(call, ast.Constant)
    files = (_dotted(each.value) for each in call.keywords if each.arg == "file")
    if _root(call.func) in local or any(each not in _CONSOLE for each in files):
        return False
    effects = (each for each in ast.walk(call) if isinstance(each, ast.Call | ast.NamedExpr) and each is not call)
    is_harmless = all(isinstance(each, ast.Call) and _dotted(each.func) in _HARMLESS for each in effects)
    return is_harmless and bool(_LOGS.fullmatch(_dotted(call.func)))


def _dotted(node: ast.AST) -> str:
    """Return a callee such as `print` or `log.info`. Longer ones give no such text."""
    if isinstance(node, ast.Attribute):
        return f"{getattr(node.value, 'id', '')}.{node.attr}"
    return getattr(node, "id", "")


def last_name(node: ast.AST) -> str:
    """Return `c` for `c`, `a.b.c`, `a.c(1)` and `c[T]`."""
    while isinstance(node, ast.Call | ast.Subscript):
        node = node.func if isinstance(node, ast.Call) else node.value
    return str(getattr(node, "attr", getattr(node, "id", "")))


def _attributes_in(text: str) -> set[tuple[str, str]]:
    """Return each word of a text as an attribute, of any object."""
    return {("", name) for name in re.findall(r"\w+", text)}


def _note(node: ast.AST, local: frozenset[str], found: Summary) -> None:
    if isinstance(node, ast.Name) and node.id not in local:
        found.names.add(node.id)
    elif isinstance(node, ast.Attribute):
        found.attributes.add(
            ("[]" if isinstance(node.value, ast.Subscript) else getattr(node.value, "attr", ""), node.attr)
        )
    elif isinstance(node, ast.MatchClass):
        found.attributes.update(_attributes_in(" ".join(node.kwd_attrs)))
    elif isinstance(node, ast.Call) and last_name(node.func) in _GETTERS:
        names = (str(each.value) for each in node.args if isinstance(each, ast.Constant))
        found.attributes.update(_attributes_in(" ".join(names)))
    elif isinstance(node, IMPORTS):
        found.imports.append(node)
    elif (annotation := getattr(node, "annotation", None)) is not None:
        texts = (each.value for each in ast.walk(annotation) if isinstance(each, ast.Constant))
        found.names.update(name for text in texts if isinstance(text, str) for name in re.findall(r"\w+", text))


def _bound_in(scope: ast.AST) -> frozenset[str]:
    """Return the parameters and local variables of a function or a comprehension."""
    nodes = list(_within(ast.iter_child_nodes(scope)))
    bound = {each.arg for each in nodes if isinstance(each, ast.arg)}
    bound |= {each.id for each in nodes if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)}
    shared = (name for each in nodes if isinstance(each, ast.Global | ast.Nonlocal) for name in each.names)
    return frozenset() if isinstance(scope, ast.ClassDef) else frozenset(bound.difference(shared))


def _within(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yield these nodes and those in them, but nothing from within a further scope."""
    left = list(nodes)
    for node in left:
        yield node
        left += () if isinstance(node, _SCOPES) else ast.iter_child_nodes(node)


def definitions(block: Sequence[ast.AST]) -> Iterator[tuple[str, ast.AST]]:
    """Yield each name that a block binds or changes, with a statement that does so. `import *` binds `*`."""
    found = list(_bindings(block))
    yield from found
    functions = {name: node for name, node in found if isinstance(node, FUNCTIONS)}
    own = {name for name, _ in found} - {name for name, node in found if isinstance(node, IMPORTS)}
    for statement in dict.fromkeys(node for _, node in found) | dict.fromkeys(block):
        if isinstance(statement, ast.ClassDef) and (hook := subclass_hook(statement)):  # it may fill `RULES`
            yield from ((name, statement) for name in changed_by(hook))
        for callee in _callees(statement):
            if isinstance(callee, ast.Attribute) and _root(callee) in own:  # as `@fee.register`
                yield _root(callee), statement
            elif isinstance(callee, ast.Name) and callee.id in functions:  # as `@rule`, which fills `RULES`
                yield from ((name, statement) for name in changed_by(functions[callee.id]))


def subclass_hook(cls: ast.ClassDef) -> ast.AST | None:
    """Return the `__init_subclass__` of a class, if it has one."""
    return next((each for each in cls.body if isinstance(each, FUNCTIONS) and each.name == "__init_subclass__"), None)


def changes(block: Sequence[ast.AST]) -> Iterator[tuple[list[str], ast.AST]]:
    """Yield each dotted name that a block calls, decorates with or assigns to, as its steps, and with its statement."""
    for statement in dict.fromkeys(node for _, node in _bindings(block)) | dict.fromkeys(block):
        targets = [] if _is_idle(statement) else [*map(_target, _within([statement]))]
        for target in filter(None, [*targets, *_callees(statement)]):
            if steps := _steps(target):
                yield steps, statement


def _bindings(block: Iterable[ast.AST]) -> Iterator[tuple[str, ast.AST]]:
    for statement in block:
        if isinstance(statement, (*FUNCTIONS, ast.ClassDef)):
            yield statement.name, statement
        elif isinstance(statement, IMPORTS):
            yield from ((bound_by(each), statement) for each in statement.names)
        elif not any(isinstance(each, (*FUNCTIONS, ast.ClassDef, *IMPORTS)) for each in _within([statement])):
            names = {_changed(each) for each in _within([statement])} - {""}
            yield from ((name, statement) for name in names if not _is_idle(statement))
        elif isinstance(statement, ast.If):
            for branch, holds in (statement.body, True), (statement.orelse, False):
                for name, node in _bindings(branch):
                    yield name, node
                    inner = [] if isinstance(node, ast.ClassDef) else [node]
                    yield name, ast.If(ast.Tuple([statement.test, ast.Constant(holds)]), inner, [])  # type: ignore[arg-type]
        else:
            yield from _bindings(ast.iter_child_nodes(statement))


def _callees(statement: ast.AST) -> list[ast.expr]:
    """Return the decorators of a definition, or the function of a statement that is a call."""
    is_call = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call) and not _is_idle(statement)
    calls = [vars(statement)["value"]] if is_call else getattr(statement, "decorator_list", [])
    return [each.func if isinstance(each, ast.Call) else each for each in calls]


def changed_by(function: ast.AST) -> set[str]:
    """Return the names from outside that a function, or one in it, changes."""
    nodes = list(ast.walk(function))
    local = frozenset().union(*(_bound_in(each) for each in nodes if isinstance(each, _SCOPES)))
    return {_changed(each) for each in nodes} - local - {""}


def origin_of(package: str, node: ast.ImportFrom) -> str:
    """Return the full name of the module from which a statement in `package` imports."""
    package = package.rsplit(".", node.level - 1)[0] if node.level else ""
    return ".".join(filter(None, [package, node.module]))


def bound_by(alias: ast.alias) -> str:
    """Return the name that one item of an import binds."""
    return alias.asname or alias.name.partition(".")[0]


def _changed(node: Any) -> str:
    """Return `RATES` for `RATES = …`, `RATES["eu"] = …` and the statement `RATES.update(…)`. Otherwise return ""."""
    return _root(_target(node))


def _target(node: Any) -> Any:
    """Return the target of an assignment, or the method of a statement that calls one. Otherwise return None."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) and isinstance(node.value.func, ast.Attribute):
        return node.value.func
    return node if isinstance(getattr(node, "ctx", None), ast.Store) else None


def _root(node: Any) -> str:
    return next(iter(_steps(node)), "")


def _steps(node: Any) -> list[str]:
    """Return `rules`, `RATES` and `add` for `rules.RATES["eu"].add`, or nothing unless it begins with a name."""
    steps = []
    while isinstance(node, ast.Attribute | ast.Subscript):
        steps += [node.attr] if isinstance(node, ast.Attribute) else []
        node = node.value
    return [node.id, *reversed(steps)] if isinstance(node, ast.Name) else []
