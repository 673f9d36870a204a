"""The page for operators quotes each error that refuses a start or stops a replica, as the code words it."""

import ast
import importlib
import inspect
import re
import sys
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from functools import cache
from itertools import product
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Final

import pytest

from epaxos.errors import ConfigError, InvariantBroken, MachineError, StorageError
from tests.support.modules import MODULES, imports

PAGE: Final = (Path(__file__).parents[3] / "docs" / "reference" / "stops.md").read_text(encoding="utf-8")
CELLS: Final = re.findall(r"^\| `(.+?)` \|", PAGE, re.MULTILINE)
QUOTES: Final = {quote.strip("` ") for cell in CELLS for quote in cell.split("`, `")}

unparse: Final = cache(ast.unparse)

INPUT_FILES: Final = ("epaxos.node.backup", "epaxos.node.config", "epaxos.topology")
REQUESTS: Final = (
    "epaxos.node.membership.steps",
    "epaxos.node.membership.lease_change",
    "epaxos.node.membership.change",
)
"""Their errors go to the operator who asked for a change."""

FATAL: Final = (ConfigError, InvariantBroken, MachineError, StorageError)

GAP: Final = "…"
"""Stands for what only a run knows."""


def reached(start: str) -> set[str]:
    """Return the modules that `start` imports, also through others."""
    found, left = set(), [start]
    while left:
        name = left.pop()
        if name not in found:
            found.add(name)
            left += imports()[name] & MODULES.keys()
    return found


@cache
def nodes(source: ModuleType | FunctionType) -> tuple[ast.AST, ...]:
    """Return all nodes of the code of a module or function."""
    if isinstance(source, ModuleType):  # `inspect` finds no source of a compiled module
        return tuple(ast.walk(ast.parse(MODULES[source.__name__].read_text(encoding="utf-8"))))
    return tuple(ast.walk(ast.parse(inspect.cleandoc("\n" + inspect.getsource(source)))))


@cache
def texts(node: ast.AST | None, module: ModuleType, depth: int = 4) -> set[str]:
    """Return all that an expression may say. Names and calls are followed to what they stand for."""
    match node:
        case ast.Constant(value=str(text)):
            return {text}
        case ast.JoinedStr(values=parts):
            return set(map("".join, product(*(texts(part, module, depth) for part in parts))))
        case ast.FormattedValue(value=value, conversion=conversion):
            found = texts(value, module, depth)
            return {repr(text) if conversion == ord("r") and text != GAP else text for text in found}
        case ast.Name(id=name) if isinstance(constant := getattr(module, name, None), str):
            return {constant}
    found = {text for each, home in meant(node, module) for text in texts(each, home, depth - 1)} if depth else set()
    return found - {"", GAP} or {GAP}  # an objection that is empty is none


def meant(node: ast.AST | None, module: ModuleType) -> Iterator[tuple[ast.AST | None, ModuleType]]:
    """Yield the expressions that a name, a call or a condition stands for, and the module of each."""
    match node:
        case ast.IfExp(body=one, orelse=other):
            yield from ((one, module), (other, module))
        case ast.Name() | ast.Attribute():
            name = unparse(node)
            for each in definitions(module):
                if isinstance(each, ast.Assign) and unparse(each.targets[0]) == name:
                    yield each.value, module
                elif isinstance(each, ast.FunctionDef) and name in (names := [arg.arg for arg in each.args.args]):
                    at = names.index(name)
                    yield from ((call.args[at], module) for call in calls(module, each.name) if at < len(call.args))
        case ast.Call(func=called) if function := text_function(called, module):
            for each in nodes(function):
                if isinstance(each, ast.Return):
                    yield each.value, sys.modules[function.__module__]


@cache
def definitions(module: ModuleType) -> list[ast.AST]:
    """Return the assignments and functions of a module."""
    return [each for each in nodes(module) if isinstance(each, ast.Assign | ast.FunctionDef)]


def calls(module: ModuleType, name: str) -> Iterator[ast.Call]:
    """Yield the calls of a function in its own module."""
    return (each for each in nodes(module) if isinstance(each, ast.Call) and unparse(each.func) == name)


def text_function(called: ast.expr, module: ModuleType) -> FunctionType | None:
    """Return the function or method that a call means, if it is one of this package that returns a text."""
    name = unparse(called).rpartition(".")[2]
    homes = [each for each in vars(module).values() if isinstance(each, type)]
    for home in homes if isinstance(called, ast.Attribute) else [module]:
        found = getattr(home, name, None)
        if isinstance(found, FunctionType) and get_annotations(found, format=Format.STRING).get("return") == "str":
            return found if found.__module__.startswith("epaxos.") else None
    return None


def texts_of_errors() -> Iterator[str]:
    """Yield the texts of all errors that can end a replica.

    Those of `cluster.toml`, a matrix and a backup are left out: each names the place, and what is allowed there.
    """
    for name in reached("epaxos.cli.replica").difference(REQUESTS):
        module = importlib.import_module(name)
        for each in nodes(module):
            if isinstance(each, ast.Call) and isinstance(each.func, ast.Name) and not name.startswith(INPUT_FILES):
                kind = getattr(module, each.func.id, None)
                if isinstance(kind, type) and issubclass(kind, FATAL):
                    yield from texts(each.args[0], module)


@cache
def errors() -> set[str]:
    """Return the texts that have words. An error without words of its own tells of another one."""
    return {text for text in texts_of_errors() if re.search("[a-z]{2}", text)}


@pytest.mark.thorough
def test_the_page_quotes_each_error_that_ends_a_replica() -> None:
    assert [text for text in sorted(errors()) if not any(quote in text for quote in QUOTES)] == []


@pytest.mark.thorough
def test_the_page_quotes_nothing_that_no_error_says() -> None:
    assert [quote for quote in sorted(QUOTES) if not any(quote in text for text in errors())] == []
