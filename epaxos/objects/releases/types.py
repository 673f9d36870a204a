"""The hash of a class's types, which is part of every revision (`revisions.py`).

A type is code too. If only CA knows `Order.note`, `replace(order, note=…)` is acknowledged at CA and raises at its
peers, and no check of the arguments can foresee that.

The log has the hash, so it must be equal in every process, version of Python and release of epaxos. It therefore
covers declarations, and no bytecode: a function counts by its name. It leaves out what Python or pydantic declare,
and the annotations that no model enforces: each Python evaluates those in its own way, and the hash of the source has
their text. Only the older hash has both.
"""

from __future__ import annotations

import dataclasses
import enum
import inspect
import sys
import types
import typing
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from epaxos.embedding.kinds import is_model
from epaxos.objects.annotations import hints_of
from epaxos.objects.bytecode import nested
from epaxos.objects.encoding.converted import declared_fields
from epaxos.objects.encoding.forms import CONVERTED, name_of
from epaxos.objects.replicated import Replicated, options_of, signature_of
from epaxos.objects.values import Codec

_NOT_THE_PROGRAM: Final = sys.stdlib_module_names | {"epaxos", "pydantic", "pydantic_core"}
_OF_FIELDS: Final = ("alias", "validation_alias", "serialization_alias", "exclude", "frozen", "compare", "repr")


def has_lockstep(cls: type[Replicated]) -> bool:
    """True if the older revisions of a class have its types. A `lockstep` that its methods use is not that option."""
    if inspect.getattr_static(cls, "lockstep", None) is not True:
        return False
    members = (getattr(each, "fget", each) for base in cls.__mro__ for each in vars(base).values())
    functions = filter(inspect.isfunction, map(inspect.unwrap, members))
    return not any("lockstep" in code.co_names for each in functions for code in nested(each.__code__))


def types_hash(codec: Codec, objects: Mapping[str, Replicated], named: Iterable[Any] | None = None) -> str:
    """Return the hash of the types that a codec knows, and of new `objects`, which go by their paths.

    It has no values of defaults, which may come from the environment: the hash of the source has their text. Only the
    older hash has them, for the attributes and for the types that the hints in `named` lead to.
    """
    outliner, parts = _Outliner(codec, is_older=named is not None), {}
    for path, each in objects.items():
        options = options_of(type(each))
        kept = {name: item for name, item in vars(each).items() if name not in options.transient}
        initial = sorted(kept) if named is None else {name: outliner.value(item) for name, item in kept.items()}
        parts[path] = [initial, len(options.migrations), each.snapshot_version]
    outliner.value(list(named or ()))
    outlines = outliner.outlines(with_defaults=True)
    outliner.value(list(codec.forms))
    found = [parts, sorted(outlines + outliner.outlines(with_defaults=False))]
    if named is None:
        found.append(sorted(_converted(codec)))
    return f"{codec.digest(found):016x}"


def _converted(codec: Codec) -> Iterator[list[str]]:
    """Yield the name and the declared fields of each type for which the program has a converter."""
    for kind, form in codec.forms.items():
        if form.tag == CONVERTED and not form.is_standard:
            yield [form.name, *declared_fields(kind)]


class _Outliner:
    """Turns declarations into plain data, and collects the program's types that they mention."""

    def __init__(self, codec: Codec, *, is_older: bool) -> None:
        self._codec = codec
        self._is_older = is_older
        self._met: set[type] = set()
        self._done: set[type] = set()

    def outlines(self, *, with_defaults: bool) -> list[int]:
        """Return a digest of each type that was mentioned since the last call, or that such a type mentions."""
        found = []
        while new := self._met - self._done:
            self._done |= new
            for kind in new:
                declared = _declarations(kind, with_defaults=with_defaults, is_older=self._is_older)
                found.append(self._codec.digest(self.value([*declared])))
        return found

    def value(self, value: Any) -> Any:
        """Return the data of a hint, default or constraint. What has no encoding, such as a sentinel, gives None."""
        if (origin := typing.get_origin(value)) and origin is not value:
            arguments = self.value(typing.get_args(value))
            if getattr(origin, "_name", "") == "ReadOnly" and not self._is_older:  # Python 3.13 strips it
                return arguments[0]
            is_choice = origin in (typing.Union, types.UnionType, typing.Literal)  # `typing` caches these in any order
            return sorted(map(self._codec.digest, arguments)) if is_choice else [self._name(origin), arguments]
        if isinstance(value, type) or inspect.isroutine(value) or _is_alias(value):
            return self._name(value)
        if type(value) in (list, tuple):
            return [self.value(each) for each in value]
        if type(value).__module__.startswith(("annotated_types", "pydantic.")) and type(value) not in self._codec.forms:
            return {name: self.value(each) for name, each in _constraints(value) if each is not None}
        with suppress(TypeError, ValueError):
            return [self._codec.digest(value), self._name(type(value))]
        return None

    def _name(self, value: Any) -> str:
        if isinstance(value, type) and is_of_program(value):
            self._met.update(each for each in self._codec.forms if value in each.__mro__)
            self._met.update([value] if hasattr(value, "__total__") else [])  # a model validates a TypedDict
        elif _is_alias(value) and (self._is_older or is_of_program(value)):
            self._met.add(value)
        return str(getattr(value, "__name__", ""))


def _is_alias(hint: object) -> bool:
    return type(hint).__name__ == "TypeAliasType"


def is_of_program(kind: type) -> bool:
    """False for a type of Python, epaxos or pydantic, which changes with their releases.

    A class of `make_dataclass` claims a module of the standard library, which does not have it.
    """
    is_there = getattr(sys.modules.get(kind.__module__), kind.__name__, None) is kind
    return not (is_there and kind.__module__.partition(".")[0] in _NOT_THE_PROGRAM)


def _constraints(value: Any) -> Iterable[tuple[str, Any]]:
    """Return the settings of a constraint of pydantic, such as `Gt(0)`, or of a `Field` within an annotation."""
    names = getattr(value, "__dataclass_fields__", None) or getattr(value, "__dict__", None) or ["metadata"]
    return [(name, getattr(value, name, None)) for name in names]


def _has_own_constructor(kind: type) -> bool:
    return any(is_of_program(base) and vars(base).keys() & {"__new__", "__init__"} for base in kind.__mro__)


def _declarations(kind: Any, *, with_defaults: bool, is_older: bool) -> Iterator[Any]:
    """Yield what a type declares. Present names and their order count, since a call may pass either as data."""
    if _is_alias(kind):
        with suppress(NameError):  # only a type checker may know its names
            yield kind.__name__, kind.__value__
        return
    yield name_of(kind), [each.__name__ for each in kind.__bases__]
    fields: list[tuple[str, Any]] = []
    if issubclass(kind, enum.Enum):
        yield [(name, each.value) for name, each in kind.__members__.items()]
        return
    if is_model(kind):
        kind.model_rebuild(raise_errors=False)  # or its annotations would depend on whether it has been used yet
        yield sorted(each for each in kind.model_config.items() if each[0] == "extra" or isinstance(each[1], int))
        yield list(kind.__pydantic_decorators__.computed_fields)
        fields += (kind.model_fields | kind.__private_attributes__).items()
    elif not hasattr(kind, "__total__") and (is_older or _has_own_constructor(kind)):
        with suppress(TypeError, ValueError):  # a class that is written in C may have no signature
            fields += signature_of(kind).parameters.items()
    if dataclasses.is_dataclass(kind):
        yield [getattr(kind.__dataclass_params__, each) for each in ("eq", "order", "frozen")]  # type: ignore[union-attr]
        fields += [(each.name, each) for each in dataclasses.fields(kind)]
    if is_older or is_model(kind) or hasattr(kind, "__total__"):
        yield list(hints_of(kind).items())
    for name, field in fields:
        defaults = [getattr(field, each, None) for each in ("default", "default_factory")]
        yield name, [getattr(field, each, None) for each in _OF_FIELDS], str(getattr(field, "kind", ""))
        yield defaults if with_defaults else defaults[0] is inspect.Parameter.empty
        yield [field.is_required(), field.metadata] if hasattr(field, "is_required") else []
