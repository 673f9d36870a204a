"""The types that the values of a replicated class may have. Stored values name their types, so each name has one.

A name means the first of:

1. A type that an annotation names, or that the module of the class has as a global. These are found at the start.
2. What that module imports lazily, and the types that the annotations of those name.
3. The one type of that name which another module of the release defines (`machines/release.py`).
4. A class that has a standard converter (`encoding/library_converters.py`).

The later kinds are looked up when a value or a stored name first needs them. So a start runs no module, and what a
name means does not depend on the modules that a process happens to have imported.
"""

import functools
import importlib
import inspect
import itertools
import sys
import types
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from epaxos.machines.release import modules_of
from epaxos.node.embedding.recognition import is_model
from epaxos.objects.annotations import attribute_hints, classes_in, complete_hints_of, hints_of
from epaxos.objects.encoding.library_converters import STANDARD_MODULES, standard_converters
from epaxos.objects.encoding.type_forms import SENTINEL, Converter, is_record, name_of
from epaxos.objects.replicated import Replicated, access_of

NAMES_MAX: Final = 1024
"""The number of names whose meaning is cached. A client may send any name."""
_LAZY: Final = getattr(types, "LazyImportType", None)


class KnownTypes:
    """The types of a replicated class, and of the classes of its parts."""

    def __init__(self, classes: Collection[type[Replicated]], converted: Collection[type]) -> None:
        """`converted` are the types for which the program has converters."""
        self._classes = classes
        self._converted = converted
        self._scopes = [scope for cls in classes for scope in _scopes(cls)]
        self.type_named: Callable[[str], type | None] = functools.lru_cache(NAMES_MAX)(self._type_named)
        """Returns the type that has this name in the source, such as `Order.Status`, or None."""
        self.sentinel_named: Callable[[str], object] = functools.lru_cache(NAMES_MAX)(self._sentinel_named)
        """Likewise for a `sentinel`."""
        older = self._older_records()
        found = _records(self._candidates(hints_of), set(converted), _is_record_or_model)
        self.records = list(dict.fromkeys([*older, *found]))
        """The records of the first kind. Of two with one name, the first counts. So stored names keep their meaning."""
        older_hints = [hint for kind in older for hint in complete_hints_of(kind).values()]
        older_classes = classes_in([*self._named(complete_hints_of), *older_hints], opens_aliases=False)
        self.older = {*older, *converted, *(kind for each in older_classes for kind in standard_converters(each))}
        """See `Finder.older`."""
        named = self._named(hints_of)
        self.annotated = set(records_in(named))
        """The records that an annotation names. The others may be in the state, or only happen to be in a module."""
        named += (hint for kind in self.records for hint in hints_of(kind).values())
        self.standard: dict[type, Converter] = {
            kind: pair
            for each in classes_in(named)
            for kind, pair in standard_converters(each).items()
            if kind not in converted
        }
        """The standard converters for the classes that an annotation names."""

    def _older_records(self) -> list[type]:
        """Return the records that a release before 0.14.0 has found. Those of one that knew no models come first."""
        candidates = [*self._candidates(complete_hints_of)]
        return [
            *_records(candidates, set(), is_record, is_older=True),
            *_records(candidates, set(self._converted), _is_record_or_model, is_older=True),
        ]

    def _named(self, hints: Callable[[Any], dict[str, Any]]) -> list[Any]:
        """Return the annotations of the attributes and the marked methods."""
        methods = (hint for cls in self._classes for each in _marked(cls) for hint in hints(each).values())
        return [*self._attribute_hints(hints), *methods]

    def _candidates(self, hints: Callable[[Any], dict[str, Any]]) -> Iterator[Any]:
        for cls in self._classes:
            yield from (hint for owner in (cls, *_marked(cls)) for hint in hints(owner).values())
            yield from (each for _, each in inspect.getmembers(cls))
            yield from (each for scope in _scopes(cls) for each in [*scope.values()] if isinstance(each, type))
        yield from self._attribute_hints(hints)

    def _attribute_hints(self, hints: Callable[[Any], dict[str, Any]]) -> list[Any]:
        return [hint for cls in self._classes for hint in attribute_hints(cls, hints).values()]

    def _type_named(self, name: str) -> type | None:
        def is_wanted(kind: Any) -> bool:
            return _is_record_or_model(kind) and name_of(kind) == name

        found: type | None = (
            next(filter(is_wanted, self.records), None)
            or self._defined(name, is_wanted)
            or next(filter(is_wanted, self._behind_lazy_imports), None)
            or next((each for each in _imported(STANDARD_MODULES, name) if each in standard_converters(each)), None)
        )
        return found

    def _sentinel_named(self, name: str) -> object:
        def is_wanted(value: Any) -> bool:
            return type(value) is SENTINEL and value.__name__ == name

        found = self._defined(name, is_wanted)
        return found or next(filter(is_wanted, _imported(["pydantic_core"], name)), None)

    def import_class(self, module: str, name: str) -> None:
        """As `Finder.import_class`. A peer has named the module, so only what the release would import is run.

        That may be a package around it, as `json` for `json.decoder`, or its wrapper, as `csv` for `_csv`.
        """
        imports = {*STANDARD_MODULES, *(name for each in modules_of(self._classes).values() for name in each.imports)}
        around = [*itertools.accumulate(module.split("."), "{}.{}".format), module.removeprefix("_")]
        list(self._loaded((each for each in around if any(f"{x}.".startswith(f"{each}.") for x in imports)), name))

    def _loaded(self, modules: Iterable[str], name: str) -> Iterator[Any]:
        """As `_imported`, but skip the module of a class. It may be a script, which an import would run again."""
        own = {next(iter(modules_of([base])), "") for cls in self._classes for base in cls.__mro__}
        return _imported((each for each in modules if each not in own), name)

    def _defined(self, name: str, is_wanted: Callable[[Any], bool]) -> Any:
        """Return what the module of the class has under a name, or else the one value that the release defines."""
        for scope in self._scopes:
            if is_wanted(found := _look_up(scope, name)):
                return found
        outer = name.partition(".")[0]
        modules = [each for each, module in modules_of(self._classes).items() if outer in module.defined]
        values = set(filter(is_wanted, self._loaded(modules, name)))
        return values.pop() if len(values) == 1 else None

    @functools.cached_property
    def _behind_lazy_imports(self) -> list[type]:
        """The records that the start would have found, had no import of the class's module been lazy."""
        values = [_look_up(scope, name) for scope in self._scopes for name in [*scope]]
        return list(records_in(each for each in values if isinstance(each, type)))


def records_in(hints: Iterable[Any]) -> Iterator[type]:
    """Yield the records among types and annotations, and those in the annotations of their fields."""
    return _records(hints, set(), _is_record_or_model)


def _records(
    hints: Iterable[Any], seen: set[type], is_wanted: Callable[[object], bool], *, is_older: bool = False
) -> Iterator[type]:
    for each in classes_in(hints, opens_aliases=not is_older):
        if is_wanted(each) and each not in seen:
            seen.add(each)
            yield each
            of_fields = complete_hints_of(each) if is_older else hints_of(each)
            yield from _records(of_fields.values(), seen, is_wanted, is_older=is_older)


def _is_record_or_model(kind: object) -> bool:
    return is_record(kind) or is_model(kind)


def _marked(cls: type[Replicated]) -> list[Any]:
    return [each for _, each in inspect.getmembers(cls) if access_of(each)]


def _scopes(cls: type[Replicated]) -> list[dict[str, Any]]:
    """Return the globals of the marked methods, and of the modules of the class and its bases."""
    modules = [sys.modules.get(base.__module__) for base in cls.__mro__ if Replicated in base.__mro__[1:]]
    scopes = [inspect.unwrap(each).__globals__ for each in _marked(cls)] + [vars(each) for each in modules if each]
    return list({id(each): each for each in scopes}.values())


def _look_up(scope: Mapping[str, Any], name: str) -> Any:
    """Return the value of a name such as `Order.Status`, or None. It runs a lazy import."""
    outer, *inner = name.split(".")
    with suppress(Exception):  # a library may be optional
        value = scope[outer]
        return functools.reduce(getattr, inner, value.resolve() if type(value) is _LAZY else value)
    return None


def _imported(modules: Iterable[str], name: str) -> Iterator[Any]:
    """Import modules, and yield the value of a name in each that has one."""
    for module in modules:
        with suppress(Exception):  # a module may be meant for another system
            yield functools.reduce(getattr, name.split("."), importlib.import_module(module))
