"""Python values as canonical CBOR: the arguments, results and state of a replicated object.

A value comes back with exactly its type, or is refused: a replica that has loaded a snapshot must behave like one that
has not. Types that CBOR lacks have tag 27, `[name, item, …]`. Decoding imports nothing and calls no constructor of a
dataclass or named tuple.
"""

from __future__ import annotations

import dataclasses
import enum
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final, NamedTuple
from uuid import UUID

import cbor2

DEPTH_MAX: Final = 64
"""The deepest nesting of a value."""
SCALARS: Final = frozenset({str, bytes, int, bool, float, type(None)})
VALUES_SINCE: Final = 4
"""The cluster version from which on values and snapshots have their present format."""
_TAG: Final = 27
_UNUSED: Final = "?"
"""Ends the name of a field that has its default. A release that lacks the field may drop it."""


class UnknownType(LookupError):
    """The data has a type or a field that this release of the program lacks."""


class _Form(NamedTuple):
    """How the values of one type are taken apart and put together."""

    items: Callable[[Any], Iterable[Any]]
    build: Callable[[list[Any]], Any]
    is_ordered: bool = True
    is_mutable: bool = False


def _pairs(value: Mapping[Any, Any]) -> Iterable[Any]:
    return value.items()


def _iso(value: datetime | time) -> Iterable[Any]:
    if not isinstance(value.tzinfo, timezone | None):
        raise TypeError("the rules of a time zone differ between hosts: use `.astimezone(datetime.UTC)`")
    return (value.isoformat(),)


_FORMS: Final[dict[type, _Form]] = {
    tuple: _Form(iter, tuple),
    frozenset: _Form(iter, frozenset, is_ordered=False),
    set: _Form(iter, set, is_ordered=False, is_mutable=True),
    dict: _Form(_pairs, dict, is_ordered=False, is_mutable=True),
    Counter: _Form(_pairs, lambda items: Counter(dict(items)), is_ordered=False, is_mutable=True),
    OrderedDict: _Form(_pairs, OrderedDict, is_mutable=True),
    deque: _Form(lambda value: (value.maxlen, *value), lambda items: deque(items[1:], items[0]), is_mutable=True),
    bytearray: _Form(lambda value: (bytes(value),), lambda items: bytearray(items[0]), is_mutable=True),
    Decimal: _Form(lambda value: (str(value),), lambda items: Decimal(items[0])),
    Fraction: _Form(Fraction.as_integer_ratio, lambda items: Fraction(*items)),
    UUID: _Form(lambda value: (value.bytes,), lambda items: UUID(bytes=items[0])),
    datetime: _Form(_iso, lambda items: datetime.fromisoformat(items[0])),
    time: _Form(_iso, lambda items: time.fromisoformat(items[0])),
    date: _Form(lambda value: (value.isoformat(),), lambda items: date.fromisoformat(items[0])),
    timedelta: _Form(lambda value: (value.days, value.seconds, value.microseconds), lambda items: timedelta(*items)),
}


def is_record(kind: object) -> bool:
    """Return True for the types that a program may add: dataclasses, named tuples and enums."""
    return isinstance(kind, type) and (
        dataclasses.is_dataclass(kind)
        or issubclass(kind, enum.Enum)
        or (issubclass(kind, tuple) and hasattr(kind, "_fields"))
    )


def _form_of(kind: Any) -> _Form:
    if issubclass(kind, enum.Enum):
        return _Form(lambda value: (value.value,), lambda items: kind(items[0]))
    if issubclass(kind, tuple):
        return _Form(iter, lambda items: _named_tuple(kind, items))
    fields = {field.name: field for field in dataclasses.fields(kind)}
    defaults = {name: _simple_default(field) for name, field in fields.items()}
    base = builtin_base(kind)

    def labelled(name: str, item: Any) -> tuple[str, Any]:
        return name + _UNUSED if type(item) is type(defaults[name]) and item == defaults[name] else name, item

    def items(value: Any) -> Iterable[Any]:
        if base:
            raise TypeError(f"{kind.__name__} derives from {base.__name__}, whose content would be lost")
        if extra := getattr(value, "__dict__", {}).keys() - fields.keys() - {"__orig_class__"}:
            raise TypeError(f"{kind.__name__}.{min(extra)} is no field of the dataclass, and would be lost")
        return [each for name in fields for each in labelled(name, getattr(value, name))]

    def build(items: list[Any]) -> Any:
        value, given = object.__new__(kind), dict(zip(items[::2], items[1::2], strict=True))
        for name, field in fields.items():
            label = name if name in given else name + _UNUSED
            object.__setattr__(value, name, given.pop(label) if label in given else _default(kind, field))
        for label in given:
            if not label.endswith(_UNUSED):
                raise UnknownType(f"{kind.__name__} has no field {label!r} in this release of the program")
        return value

    return _Form(items, build, is_mutable=not kind.__dataclass_params__.frozen)


def builtin_base(kind: type) -> type | None:
    """Return a base class, such as dict, that keeps content outside of the attributes."""
    return next((base for base in kind.__mro__[1:-1] if base.__module__ == "builtins" or base is deque), None)


def _named_tuple(kind: Any, items: list[Any]) -> Any:
    items += [kind._field_defaults[name] for name in kind._fields[len(items) :] if name in kind._field_defaults]
    if len(items) != len(kind._fields):
        raise UnknownType(f"{kind.__name__} has other fields in this release of the program")
    return tuple.__new__(kind, items)


def _simple_default(field: dataclasses.Field[Any]) -> Any:
    """Return the default if comparing with it gives the same at every replica, or else MISSING."""
    factory: Any = field.default_factory
    if factory in (list, dict, set):
        return factory()
    is_simple = type(field.default) in SCALARS or isinstance(field.default, enum.Enum)
    return field.default if is_simple else dataclasses.MISSING


def _default(kind: type, field: dataclasses.Field[Any]) -> Any:
    if isinstance(field.default_factory, type):  # a function, such as uuid4, may give each replica another value
        return field.default_factory()
    if field.default is dataclasses.MISSING:
        raise UnknownType(f"stored values lack {kind.__name__}.{field.name}: give the field a constant default")
    return field.default


def _canonical(plain: Any) -> bytes:
    return cbor2.dumps(plain, canonical=True)


class Codec:
    """Encodes the built-in types, and the records of one program."""

    def __init__(self, records: Iterable[type]) -> None:
        """Records are known by their class names. Of two with one name the first counts."""
        self._by_name: dict[str, _Form] = {}
        self._by_type: dict[type, tuple[str, _Form]] = {}
        for kind in (*_FORMS, *records):
            name = f".{kind.__name__}" if kind in _FORMS else kind.__name__
            if name not in self._by_name:
                form = self._by_name[name] = _FORMS.get(kind) or _form_of(kind)
                self._by_type[kind] = name, form

    def dumps(self, value: Any, seen: set[int] | None = None) -> bytes:
        """Return the encoding. Raises TypeError or ValueError.

        With `seen`, a mutable object that occurs twice is refused: it would come back as two.
        """
        return _canonical(self._plain(value, DEPTH_MAX, seen))

    dumps_legacy = dumps

    def loads(self, data: bytes) -> Any:
        """Return the value of an encoding. Raises UnknownType."""
        return self.restore(cbor2.loads(data))

    def _plain(self, value: Any, depth: int, seen: set[int] | None) -> Any:
        kind = type(value)
        if kind in SCALARS:
            return value
        if not depth:
            raise ValueError(f"a value is nested more than {DEPTH_MAX} levels deep, or contains itself")
        if kind is not list and kind not in self._by_type:
            raise TypeError(_why_not(kind))
        if seen is not None and (kind is list or self._by_type[kind][1].is_mutable):
            if id(value) in seen:
                raise ValueError(f"one {kind.__name__} is in two places of the state: keep it in one, or copy it")
            seen.add(id(value))
        if kind is dict and SCALARS.issuperset(map(type, value)):
            if SCALARS.issuperset(map(type, value.values())):
                return value
            return {key: self._plain(item, depth - 1, seen) for key, item in value.items()}
        if kind is list:
            return [self._plain(item, depth - 1, seen) for item in value]
        name, form = self._by_type[kind]
        items = [self._plain(item, depth - 1, seen) for item in form.items(value)]
        return cbor2.CBORTag(_TAG, [name, *(items if form.is_ordered else sorted(items, key=_canonical))])

    def restore(self, plain: Any) -> Any:
        """As `loads`, for a value that `cbor2` has decoded."""
        if type(plain) in SCALARS:
            return plain
        if isinstance(plain, list | tuple):  # the library makes the content of a tag immutable
            return [self.restore(item) for item in plain]
        if not isinstance(plain, cbor2.CBORTag):
            return {key: self.restore(item) for key, item in plain.items()}
        name, *items = plain.value
        if name not in self._by_name:
            raise UnknownType(f"this release of the program has no class {name}")
        return self._by_name[name].build(self.restore(items))


def _why_not(kind: type) -> str:
    if is_record(kind):
        advice = "define or import it, under a name of its own, in the module of the replicated class"
    elif issubclass(kind, dict):
        advice = "use a dict, Counter or OrderedDict"
    else:
        advice = "use numbers, str, bytes, built-in collections, dataclasses, named tuples or enums"
    return f"{kind.__name__} cannot be replicated: {advice}"
