"""The files of a program, as they were when one of its classes was defined. A deploy may replace them at any time."""

from __future__ import annotations

import os
import site
import sys
import sysconfig
import tokenize
from collections.abc import Iterator
from contextlib import suppress
from pathlib import PurePath
from types import ModuleType
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

_NO_PROGRAM: Final = sys.stdlib_module_names | {"epaxos"}
_LIBRARIES: Final = tuple(
    os.path.join(os.path.abspath(each), "")
    for each in (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
)


class File(NamedTuple):
    """The source of one module."""

    package: str
    """The package from which its relative imports count."""
    text: str


_texts: Final[WeakKeyDictionary[ModuleType, tuple[object, str]]] = WeakKeyDictionary()
"""The text of each module when it was first seen, after its `__spec__`, which a reload replaces."""
_programs: Final[WeakKeyDictionary[type, Program]] = WeakKeyDictionary()


class Program:
    """The modules in the package of one module. Unless that is installed among libraries, also those beside it."""

    def __init__(self, home: ModuleType, path: str) -> None:
        self._name = home.__name__
        self._home = File(home.__package__ or "", _text_of(home, path))
        self._root = os.path.dirname(path)
        for _ in filter(None, self._home.package.split(".")):
            self._root = os.path.dirname(self._root)
        self._root = os.path.join(self._root, "")
        self._is_installed = self._root.startswith(_LIBRARIES)
        self._loaded = {
            other: _text_of(module, other)
            for name, module in list(sys.modules.items())
            if self._may_have(name) and (other := _path_of(module)).startswith(self._root)
            if self._is_installed or not other.startswith(_LIBRARIES)
        }

    def _may_have(self, name: str) -> bool:
        top = name.partition(".")[0]
        return top not in _NO_PROGRAM and (not self._is_installed or top == self._home.package.partition(".")[0])

    def file(self, name: str) -> File | None:
        """Return the module of the program with this name. It need not be imported, since that depends on the run."""
        if name == self._name:
            return self._home
        for path, package in self._places(name) if self._may_have(name) else ():
            if path in self._loaded:
                return File(package, self._loaded[path])
            if os.path.isfile(path):
                return File(package, _read(path))
        return None

    def _places(self, name: str) -> Iterator[tuple[str, str]]:
        """Yield the paths that a module may have, each with its package.

        After `python shop/main.py` the root is `shop/`, and yet the script may import `shop.rules`.
        """
        steps, root = name.split("."), PurePath(self._root)
        around = () if self._home.package else (root, *root.parents)
        for folder in root, *(each.parent for each in around if each.name == steps[0]):
            stem = os.path.join(folder, *steps)
            yield os.path.join(stem, "__init__.py"), name
            yield f"{stem}.py", name.rpartition(".")[0]


def remember(cls: type) -> None:
    """Read the files of the program that defines a class. Call it from `__init_subclass__`."""
    home = sys.modules.get(cls.__module__)
    if home is not None and cls.__module__.partition(".")[0] not in _NO_PROGRAM and (path := _path_of(home)):
        _programs[cls] = Program(home, path)


def program_of(cls: type) -> Program | None:
    """Return the program that defines a class, or None if its source is unknown or is that of epaxos or Python."""
    if cls not in _programs:  # a mixin, which has no hook
        remember(cls)
    return _programs.get(cls)


def _path_of(module: object) -> str:
    """Return the path of a module's source, or an empty text. `getattr` would wake a module that loads lazily."""
    path = object.__getattribute__(module, "__dict__").get("__file__") if issubclass(type(module), ModuleType) else None
    return os.path.abspath(path) if isinstance(path, str) and path.endswith(".py") else ""


def _text_of(module: ModuleType, path: str) -> str:
    spec = object.__getattribute__(module, "__dict__").get("__spec__")
    if module not in _texts or _texts[module][0] is not spec:
        _texts[module] = spec, _read(path)
    return _texts[module][1]


def _read(path: str) -> str:
    with suppress(OSError, SyntaxError, UnicodeError), tokenize.open(path) as file:  # a module may be in an archive
        return file.read()
    return ""
