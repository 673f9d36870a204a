"""Finds the definitions that a method reaches by name, and hashes them.

The text does not tell the class of `order` in `order.total()`. So an attribute stands for its namesakes in all classes
and modules that the method can meet. That may find too much. It misses libraries, and names that are computed.

Python and libraries also call methods that no text names, such as `__eq__` or a validator. So every member of a class
counts with its class, unless it is known that only its name calls it (`_Scope.runs_unnamed`).
"""

from __future__ import annotations

import ast
import hashlib
import inspect
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cache, cached_property
from typing import Any, Final

from epaxos.machines.source.files import Program, program_of
from epaxos.machines.source.registries import Filler, fillers, imported
from epaxos.machines.source.syntax import (
    FUNCTIONS,
    IMPORTS,
    Summary,
    bound_by,
    definitions,
    last_name,
    origin_of,
    parse,
    subclass_hook,
    summary_of,
)

NO_SOURCE: Final = "0" * 8
"""The hash of a method that comes with epaxos, or whose source is unknown."""
_PLAIN_DECORATORS: Final = frozenset(
    {"property", "setter", "deleter", "cached_property", "classmethod", "staticmethod", "cache", "lru_cache"}
    | {"abstractmethod", "contextmanager", "final", "overload", "override"}
)
"""The decorators after which only its name calls a method."""
_MARKS: Final = frozenset({"reads", "writes"})
_PLAIN_BASES: Final = frozenset(
    {"object", "str", "int", "ABC", "Generic", "Protocol", "NamedTuple", "BaseModel", "RootModel", "Struct"}
    | {"Enum", "IntEnum", "StrEnum", "Flag", "IntFlag", "Exception", "ValueError", "Refused"}
)
"""The classes of libraries that call no ordinary method of a subclass. Any other may, as `JSONEncoder` does."""


class _Scope:
    """The definitions in a module, a class or a function, by name."""

    def __init__(self, block: Sequence[ast.AST], program: Program, package: str, outer: _Scope | None = None) -> None:
        self.program = program
        self.package = package
        self.outer = outer
        self.names: dict[str, list[ast.AST]] = {}
        for name, statement in definitions(block):
            self.names.setdefault(name, []).append(statement)
        self.is_class = False
        self._inner: dict[ast.AST, _Scope] = {}

    def inner(self, node: ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) -> _Scope:
        """Return the scope of a class or function that is defined here."""
        if node not in self._inner:
            self._inner[node] = _Scope(node.body, self.program, self.package, self)
            self._inner[node].is_class = isinstance(node, ast.ClassDef)
            for later in self.names[node.name]:  # as `Ledger.FEE = 1`
                for target in getattr(later, "targets", ()):
                    if isinstance(target, ast.Attribute):
                        self._inner[node].names.setdefault(target.attr, []).append(later)
        return self._inner[node]

    def runs_unnamed(self) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
        """Yield the methods of this class that are special, or that a decorator may have registered."""
        for name, node in ((name, node) for name, nodes in self.names.items() for node in nodes):
            if isinstance(node, FUNCTIONS) and node.name == name:
                decorators = set(map(last_name, node.decorator_list))
                is_special = (name.startswith("_") and name.endswith("_")) or name == "model_post_init"
                if is_special or (decorators - _PLAIN_DECORATORS and not decorators & _MARKS):
                    yield node

    def drop_defaults(self, fields: Collection[str]) -> Iterator[ast.AST]:
        """Let the names of these fields stand for their annotations alone, and yield those.

        `order.site` reads an instance. So it must not count the default of `Settings.site`, which each site may edit.
        A default still counts with its class.
        """
        for nodes in (self.names.get(name, []) for name in fields):
            for at, node in enumerate(nodes):
                if isinstance(node, ast.AnnAssign):
                    nodes[at] = ast.AnnAssign(node.target, node.annotation, None, node.simple)
                    yield nodes[at]

    def seen_by(self, statement: ast.AST) -> Iterator[_Scope]:
        """Yield the scopes in which a statement of this one finds its names. A method does not see its class."""
        scope: _Scope | None = self
        while scope is not None:
            if not scope.is_class or (scope is self and not isinstance(statement, FUNCTIONS)):
                yield scope
            scope = scope.outer


class Source:
    """The source of some classes, whose instances make up one state machine."""

    def __init__(self, classes: Iterable[type], *, parts: Collection[str] = (), records: Iterable[type] = ()) -> None:
        """`parts` are the attributes that hold such instances. The state and the arguments may have `records`."""
        self.parts = {"", *parts}
        self._modules: dict[tuple[Program, str], _Scope | None] = {}
        self.summary = cache(summary_of)
        bases = dict.fromkeys(base for cls in classes for base in cls.__mro__)
        self._programs = {base: program for base in bases if (program := program_of(base))}
        self._bodies = {base: self._classes(program, base) for base, program in self._programs.items()}
        self.machines = [scope for each in self._bodies.values() for scope in each]
        """The bodies of the classes, and of their bases."""
        self._homes = {base.__module__: program for base, program in self._programs.items()}
        homes = self._homes.values()
        kinds = dict.fromkeys(base for kind in records for base in kind.__mro__)
        self.records = [scope for kind in kinds for program in homes for scope in self._classes(program, kind)]
        self._initial: list[tuple[_Scope, ast.AST]] = []
        self.annotations: set[str] = set()
        """The digests of the annotations of all fields. They count in each hash, but what they name does not."""

    def module(self, program: Program, name: str) -> _Scope | None:
        """Return the scope of a module, or None if it is not of the program."""
        if (program, name) not in self._modules:
            file = program.file(name)
            self._modules[program, name] = file and _Scope(parse(file.text), program, file.package)
        return self._modules[program, name]

    def fillers_of(self, scope: _Scope, name: str) -> Iterator[tuple[_Scope, ast.AST]]:
        """Yield the statements with which other modules change a variable."""
        for program, filler in self._fillers.get(name, ()):
            if self.module(program, filler.owner) is scope and (module := self.module(program, filler.module)):
                yield module, filler.statement

    @cached_property
    def _fillers(self) -> dict[str, list[tuple[Program, Filler]]]:
        found: dict[str, list[tuple[Program, Filler]]] = {}
        for home, program in self._homes.items():
            for filler in fillers(program, home):
                found.setdefault(filler.name, []).append((program, filler))
        return found

    @cached_property
    def classes(self) -> list[tuple[_Scope, ast.ClassDef]]:
        """The classes at the top of all modules that those of the machine import."""
        modules = (self.module(each, name) for home, each in self._homes.items() for name in imported(each, home))
        nodes = ((scope, node) for scope in filter(None, modules) for nodes in scope.names.values() for node in nodes)
        return [(scope, node) for scope, node in nodes if isinstance(node, ast.ClassDef)]

    def has_foreign_base(self, cls: ast.ClassDef) -> bool:
        """True if a library may call any method of a class. A base stands for its namesakes in the program."""
        lineage = [cls]
        for each in lineage:
            for name in map(last_name, each.bases):
                own = [node for _, node in self.classes if node.name == name and node is not each]
                if not own and name not in _PLAIN_BASES:
                    return True
                lineage += [node for node in own if node not in lineage]
        return False

    def _defining(self, program: Program, value: Any) -> list[tuple[_Scope, ast.AST]]:
        """Return the statements with the qualified name of a class or a function."""
        *outer, name = value.__qualname__.replace(".<locals>", "").split(".")
        scopes = list(filter(None, [self.module(program, str(value.__module__))]))
        for step in outer:
            nodes = [(scope, node) for scope in scopes for node in scope.names.get(step, ()) if _is_called(node, step)]
            scopes = [scope.inner(node) for scope, node in nodes if isinstance(node, (ast.ClassDef, *FUNCTIONS))]
        return [(scope, node) for scope in scopes for node in scope.names.get(name, ()) if _is_called(node, name)]

    def _classes(self, program: Program, cls: type) -> list[_Scope]:
        return [scope.inner(node) for scope, node in self._defining(program, cls) if isinstance(node, ast.ClassDef)]

    def add_initial_state(self, transient: Collection[str]) -> None:
        """Let each hash cover `__init__` and the annotations of attributes, without the `transient` ones.

        Any method can meet the machine and the records. So it also covers what `runs_unnamed` in them, as `sorted`
        calls `__lt__`, and `replace` calls `__post_init__`.
        """
        for scope in self.records:
            special = (node for name in scope.names if name.endswith("__") for node in scope.names[name])
            self._initial += [(scope, node) for node in (*special, *scope.runs_unnamed())]
        for scope in self.machines:
            for method in scope.runs_unnamed():
                body = [each for step in method.body for each in _without(transient, step)]
                filtered = ast.FunctionDef(method.name, method.args, body, method.decorator_list, None)
                self._initial.append((scope, filtered))
            for name, node in [(name, node) for name, nodes in scope.names.items() for node in nodes]:
                if isinstance(node, ast.AnnAssign) and node.value is None and name not in transient:
                    self._initial.append((scope, node))

    def add_types(self, kinds: Collection[type]) -> None:
        """Let each hash cover the fields of types that the state may hold, since a copy runs their validators."""
        for program in self._homes.values():
            self._initial += [each for kind in kinds for base in kind.__mro__ for each in self._defining(program, base)]

    def add_fields(self, kind: type, fields: Collection[str]) -> None:
        """Name the fields of a record that hold plain values, as opposed to descriptors and class variables."""
        for scope in (each for program in self._homes.values() for each in self._classes(program, kind)):
            self.annotations.update(self.summary(each).digest for each in scope.drop_defaults(fields))

    def hash_of(self, cls: type, name: str) -> str:
        """Return the hash of a method of one of the classes, and of all that it reaches."""
        owner = next(base for base in cls.__mro__ if name in vars(base))
        if (program := self._programs.get(owner)) is None:
            return NO_SOURCE
        found = [(scope, node) for scope in self._bodies[owner] for node in scope.names.get(name, ())]
        if not (found := found or self._defining(program, inspect.unwrap(getattr(cls, name)))):
            return NO_SOURCE
        return _Search(self).digest([*found, *self._initial])


class _Search:
    """One search, which ends when the definitions so far name nothing new."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._left: list[tuple[_Scope, ast.AST]] = []
        self._seen: set[object] = set()
        self._words = set(source.annotations)
        self._attributes: set[tuple[str, str]] = set()
        self._open = dict.fromkeys([*source.machines, *source.records])
        """The classes and modules whose members count as attributes."""
        self._classes: list[ast.ClassDef] = []
        """The classes that count so far."""

    def digest(self, first: Iterable[tuple[_Scope, ast.AST]]) -> str:
        """Return the hash of these statements, and of all that they reach. Their order and places do not count."""
        self._left += first
        before = None
        while before != (before := (len(self._seen), len(self._open))) or self._left:
            while self._left:
                self._take(*self._left.pop())
            for scope in list(self._open):
                for holder, name in list(self._attributes):
                    # In `self.numbers.add(1)`, `add` is that of a set, and not the machine's method of that name.
                    is_own = holder in self._source.parts and name != "__init__"
                    if is_own or scope not in self._source.machines:
                        self._look_up(scope, name)
                        self._open_submodule(scope, name)
            self._left += [each for each in self._listed_subclasses() if each not in self._seen]
        return hashlib.blake2b(" ".join(sorted(self._words)).encode(), digest_size=4).hexdigest()

    def _open_submodule(self, scope: _Scope, name: str) -> None:
        """A package has each of its modules as an attribute, whoever has imported that."""
        is_package = bool(scope.package) and self._source.module(scope.program, scope.package) is scope
        if is_package and (module := self._source.module(scope.program, f"{scope.package}.{name}")):
            self._open[module] = None

    def _listed_subclasses(self) -> Iterator[tuple[_Scope, ast.ClassDef]]:
        """Yield the subclasses that a class may list, by `__subclasses__` or `__init_subclass__`."""
        lists_all = any(name == "__subclasses__" for _, name in self._attributes)
        bases = [each.name for each in self._classes if lists_all or subclass_hook(each)]
        for name in bases:
            for scope, node in self._source.classes:
                if name in map(last_name, node.bases):
                    yield scope, node
                    bases += {node.name}.difference(bases)

    def _is_new(self, key: object) -> bool:
        is_new = key not in self._seen
        self._seen.add(key)
        return is_new

    def _take(self, scope: _Scope, statement: ast.AST) -> None:
        if not self._is_new((scope, statement)):
            return
        if isinstance(statement, ast.ClassDef):
            if (body := scope.inner(statement)) in self._source.machines:
                return
            self._open[body] = None
            self._classes.append(statement)
            called = statement.body if self._source.has_foreign_base(statement) else [*body.runs_unnamed()]
            declared = [each for each in statement.body if not isinstance(each, FUNCTIONS) or each in called]
            self._left += [(body, each) for each in declared]
            statement = ast.ClassDef(
                statement.name, statement.bases, statement.keywords, declared, statement.decorator_list
            )
        self._follow(scope, statement, self._source.summary(statement))

    def _follow(self, scope: _Scope, statement: ast.AST, summary: Summary) -> None:
        self._words.add(summary.digest)
        if summary.has_assert and not __debug__:
            self._words.add("-O")
        self._attributes |= summary.attributes
        for outer in scope.seen_by(statement):
            for name in summary.names:
                self._look_up(outer, name)
        for node in summary.imports:
            for alias in node.names:
                self._import(scope, node, alias)

    def _look_up(self, scope: _Scope, name: str) -> None:
        if not (name in scope.names or "*" in scope.names) or not self._is_new((scope, name)):
            return
        self._left += self._source.fillers_of(scope, name)
        for node in scope.names.get(name, ()):
            if not isinstance(node, IMPORTS):
                self._left.append((scope, node))
                continue
            for alias in node.names:
                if bound_by(alias) == name:
                    self._import(scope, node, alias)
        for node in scope.names.get("*", ()):
            assert isinstance(node, ast.ImportFrom)
            if module := self._source.module(scope.program, origin_of(scope.package, node)):
                self._look_up(module, name)

    def _import(self, scope: _Scope, node: ast.Import | ast.ImportFrom, alias: ast.alias) -> None:
        """Follow an import into the program. Of a library only the name counts."""
        if isinstance(node, ast.Import):
            steps = alias.name.split(".")
            names = [".".join(steps[:count]) for count in range(1, len(steps) + 1)]
            origin = None
        else:
            names = [f"{origin_of(scope.package, node)}.{alias.name}"]
            origin = self._source.module(scope.program, origin_of(scope.package, node))
        modules = [module for name in names if (module := self._source.module(scope.program, name))]
        self._open |= dict.fromkeys(modules)
        if origin is not None:
            self._look_up(origin, alias.name)
        elif not modules:
            self._words.add(f"{bound_by(alias)}={getattr(node, 'module', '')}.{alias.name}")


def _is_called(node: ast.AST, name: str) -> bool:
    return getattr(node, "name", "") == name


def _without(transient: Collection[str], statement: ast.stmt) -> Iterator[ast.stmt]:
    """Yield a statement of `__init__`, without what it assigns to transient attributes."""
    match statement:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) if len(targets) == len(values):
            for target, value in zip(targets, values, strict=True):
                yield from _without(transient, ast.Assign([target], value))
        case ast.Assign([ast.Attribute(attr=name)]) | ast.AnnAssign(ast.Attribute(attr=name)) if name in transient:
            pass
        case _:
            yield statement
