"""Python values as canonical CBOR: the arguments, results and state of a replicated object.

A value comes back with exactly its type, or is refused: a replica that has loaded a snapshot must behave like one that
has not. Types that CBOR lacks have tag 27, `[name, item, …]`. Decoding imports nothing and calls no `__init__` of a
dataclass.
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
_TAG: Final = 27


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
        return _Form(iter, lambda items: kind(*items))
    fields = {field.name: field for field in dataclasses.fields(kind)}

    def items(value: Any) -> Iterable[Any]:
        if extra := getattr(value, "__dict__", {}).keys() - fields.keys() - {"__orig_class__"}:
            raise TypeError(f"{kind.__name__}.{min(extra)} is no field of the dataclass, and would be lost")
        return [each for name in fields for each in (name, getattr(value, name))]

    def build(items: list[Any]) -> Any:
        value, given = object.__new__(kind), dict(zip(items[::2], items[1::2], strict=True))
        for name, field in fields.items():
            object.__setattr__(value, name, given.pop(name) if name in given else _default(kind, field))
        if given:
            raise UnknownType(f"{kind.__name__} has no field {min(given)!r} in this release of the program")
        return value

    return _Form(items, build, is_mutable=not kind.__dataclass_params__.frozen)


def _default(kind: type, field: dataclasses.Field[Any]) -> Any:
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    if field.default is dataclasses.MISSING:
        raise UnknownType(f"stored values lack {kind.__name__}.{field.name}: give the field a default")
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
