"""Finds the statements with which one module fills a *registry* of another, such as `@rules.register` does.

A method that reads the registry names none of them, so `search.py` would not get there. Only the modules that the
class's module imports, directly or not, are searched. Which others are loaded depends on the run.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator
from typing import NamedTuple

from epaxos.machines.source.files import Program
from epaxos.machines.source.syntax import (
    FUNCTIONS,
    IMPORTS,
    bound_by,
    changed_by,
    changes,
    definitions,
    origin_of,
    parse,
)


class Filler(NamedTuple):
    """A statement in `module` that changes `name` of the module `owner`."""

    owner: str
    name: str
    module: str
    statement: ast.AST


class _Module(NamedTuple):
    imports: list[str]
    """The full names of all that it imports. Some are not modules."""
    aliases: dict[str, str]
    """The full name behind each name that an import binds."""
    functions: dict[str, ast.AST]
    changes: list[tuple[list[str], ast.AST]]


@functools.lru_cache(maxsize=256)
def _module_of(text: str, package: str) -> _Module:
    found = _Module([package], {}, {}, [*changes(parse(text))])
    for name, node in definitions(parse(text)):
        if isinstance(node, FUNCTIONS):
            found.functions[name] = node
        elif isinstance(node, IMPORTS):
            for alias in (each for each in node.names if bound_by(each) == name):
                is_plain = isinstance(node, ast.Import)
                full = f"{origin_of(package, node)}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
                found.imports.append(full)
                found.aliases[name] = name if is_plain and not alias.asname else full
    return found


def fillers(program: Program, home: str) -> Iterator[Filler]:
    """Yield the statements that change another module's variable, in all that the module `home` imports."""
    modules = imported(program, home)
    for name, module in modules.items():
        for (first, *rest), statement in module.changes:
            if first in module.aliases:
                for owner, changed in _changed(modules, [*module.aliases[first].split("."), *rest]):
                    yield Filler(owner, changed, name, statement)


def imported(program: Program, home: str) -> dict[str, _Module]:
    """Return the module `home`, and the modules of the program that it imports, directly or not."""
    modules: dict[str, _Module] = {}
    left = [home]
    seen = {""}
    for name in left:
        if name not in seen:
            seen.add(name)
            left.append(name.rpartition(".")[0])
            if (file := program.file(name)) is not None:
                modules[name] = _module_of(file.text, file.package)
                left += modules[name].imports
    return modules


def _changed(modules: dict[str, _Module], path: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the module and the name of each variable that changes if a full name is assigned to, or called."""
    left = [path]
    seen: set[tuple[str, str]] = set()
    for steps in left:
        length = next((at for at in range(len(steps) - 1, 0, -1) if ".".join(steps[:at]) in modules), 0)
        owner, name = ".".join(steps[:length]), steps[length]
        if not length or (owner, name) in seen:
            continue
        seen.add((owner, name))
        module = modules[owner]
        if name in module.aliases:  # the module only passes the name on
            left.append([*module.aliases[name].split("."), *steps[length + 1 :]])
        elif name in module.functions and length == len(steps) - 1:
            left += [[*steps[:length], each] for each in changed_by(module.functions[name])]
        else:
            yield owner, name
