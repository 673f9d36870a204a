"""Forms: how the values of each type that CBOR lacks are taken apart and put together.

Such a value is a tagged array, `[name of its type, item, …]`. Nothing is stored by its position in a class: fields and
enum members go by their names. Building a value imports nothing, and calls no constructor of a record.
"""

import builtins
import copy
import dataclasses
import enum
import inspect
import re
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import MISSING
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import cached_property, lru_cache, partial
from itertools import chain
from typing import Any, Final, NamedTuple
from uuid import UUID

from epaxos.machines.copying import FROZENDICT
from epaxos.node.embedding.recognition import is_model
from epaxos.objects.bytecode import assigned

DEPTH_MAX: Final = 64
"""The deepest nesting of a value."""
SCALARS: Final = frozenset({str, bytes, int, bool, float, type(None)})
REFERENCE: Final = 6
"""The tag of a value that occurred before. It holds the number of that value among those that are not scalars."""
BUILT_IN: Final = 7
RECORD: Final = 8
"""The tag of a dataclass, named tuple or model. Its items are the name and the value of each field, in turn."""
MEMBER: Final = 9
"""The tag of an enum member. Its items are its names, then None and the rest of its value if that has no name."""
CONVERTED: Final = 10
"""The tag of a type that the program converts. Its one item is the converted value."""
UNUSED: Final = "?"
"""Ends the name of a field that has its default. A class that lacks the field may drop it."""
SENTINEL: Final[Any] = getattr(builtins, "sentinel", None)
"""The class of Python 3.15, or None."""

Converter = tuple[Callable[[Any], Any], Callable[[Any], Any]]
"""A function from a type to a value that can be replicated, and its inverse."""


class UnknownType(LookupError):
    """The data has a type, a field or an enum member that does not fit this release of the program."""


class Losses:
    """Learns of the values that would not come back as they are. This base class has the rules for a result."""

    def lose(self, why: str) -> None:
        """Take note of a value that would come back with its fields, but without something else."""

    def doubt(self, why: str) -> None:
        """Take note of a value that would come back with a difference which may be harmless."""

    def refuse(self, why: str) -> None:
        """Take note of a value that no call may have."""
        raise TypeError(why)


_OF_RESULTS: Final = Losses()


class Field(NamedTuple):
    """One field of a record."""

    attribute: str
    name: str
    """The name under which it is stored."""
    unused: Any
    """Its default if comparing with that gives the same at every replica, or else MISSING."""
    default: Callable[[], Any] | None
    """Returns the value for data that lacks the field. None if the field is required."""


class Form(NamedTuple):
    """The encoding of one type."""

    tag: int
    name: str
    items: Callable[..., Iterable[Any]]
    """Takes a value. That of a record also takes the `losses` to which it reports an attribute that is no field."""
    build: Callable[[list[Any]], Any]
    """Raises UnknownType for items that do not fit."""
    width: int = 0
    """0 if the order of the items counts. Otherwise they form groups of this size, whose order does not."""
    fields: tuple[Field, ...] = ()
    members: tuple[str, ...] = ()
    """The stored names of an enum's members."""
    derived: tuple[str, ...] = ()
    """The attributes that `__post_init__` gives a dataclass besides its fields. They are stored if a value has them."""
    is_standard: bool = False
    """True for a type of `library_converters.py`. Signatures and annotations omit it, to equal the stored ones."""
    managed: tuple[str, ...] = ()
    """The fields of a record that code of the program reads or writes, such as a property."""
    check: Callable[[Any], object] | None = None
    """The encoder calls it with each value, before it takes that apart."""
    fallback: Callable[[list[Any]], Any] | None = None
    """Builds a value for which `build` has raised. No new call may need it."""

    def labels(self) -> set[str]:
        """Return the stored names of all that a record may have."""
        return {*self.derived, *(each.name for each in self.fields)}


def is_record(kind: object) -> bool:
    """Return True for the types that need no converter: dataclasses, named tuples and enums."""
    return isinstance(kind, type) and (
        dataclasses.is_dataclass(kind)
        or issubclass(kind, enum.Enum)
        or (issubclass(kind, tuple) and hasattr(kind, "_fields"))
    )


def builtin_base(kind: type) -> type | None:
    """Return a base class, such as dict, that keeps content outside of the attributes."""
    return next((base for base in kind.__mro__[1:-1] if base.__module__ == "builtins" or base is deque), None)


def native_base(kind: type) -> Any:
    """Return the first base class that is written in C. For most classes that is `object`."""
    return next(base for base in kind.__mro__ if inspect.isbuiltin(vars(base).get("__new__")))


def slots_of(kind: type) -> dict[str, Any]:
    """Return the descriptors of a class's slots, with those of its bases."""
    found = (each for base in reversed(kind.__mro__) if "__slots__" in vars(base) for each in vars(base).items())
    return {name: each for name, each in found if inspect.ismemberdescriptor(each)}


def slot_values(value: Any, slots: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of those `slots` that are set. No `__getattr__` of the program runs."""
    found = {}
    for name, slot in slots.items():
        with suppress(AttributeError):
            found[name] = slot.__get__(value)
    return found


def name_of(kind: type) -> str:
    """Return the name of a type with those of the classes around it, such as `Order.Status`."""
    return kind.__qualname__.rpartition("<locals>.")[2]


def paired(items: list[Any]) -> dict[Any, Any]:
    """Return the dict of items that are keys and values in turn."""
    return dict(zip(items[::2], items[1::2], strict=True))


# ---------------------------------------------------------------------------------------------------- built-in types


def _unpaired(value: Mapping[Any, Any]) -> Iterable[Any]:
    return chain.from_iterable(value.items())


def moment_items(note: Callable[[bool], object], value: datetime | time) -> Iterable[Any]:
    """Return the ISO text, and what that lacks if it is set: the fold, and the name of the time zone.

    If the value has a zone, `note` learns whether pydantic has made it. Such a zone has a fixed offset.
    """
    zone: Any = value.tzinfo
    if zone is not None:
        is_parsed = zone is not UTC and type(zone).__name__ == "TzInfo" and type(zone).__module__.startswith("pydantic")
        note(is_parsed)
        zone = timezone(zone.utcoffset(None)) if is_parsed else zone
    if (zone is None or zone is UTC) and not value.fold:
        return (value.isoformat(),)
    if not isinstance(zone, timezone | None):
        raise TypeError("the rules of a time zone differ between hosts: use `.astimezone(datetime.UTC)`")
    names = () if zone is None else zone.__getinitargs__()[1:]  # type: ignore[attr-defined]
    return (value.isoformat(), value.fold, *names) if value.fold or names else (value.isoformat(),)


def _moment(kind: Any, text: str, fold: int = 0, name: str | None = None) -> Any:
    value = kind.fromisoformat(text)
    if name is not None:
        value = value.replace(tzinfo=timezone(value.utcoffset(), name))
    return value.replace(fold=fold) if fold else value


def _built_in(*rows: tuple[type, Callable[[Any], Iterable[Any]], Callable[[list[Any]], Any], int]) -> dict[type, Form]:
    return {kind: Form(BUILT_IN, kind.__name__, items, build, width) for kind, items, build, width in rows}


BUILT_IN_FORMS: Final = _built_in(
    (tuple, tuple, tuple, 0),
    (frozenset, tuple, frozenset, 1),
    (set, tuple, set, 1),
    (dict, _unpaired, paired, 2),
    (Counter, _unpaired, lambda items: Counter(paired(items)), 2),
    (OrderedDict, _unpaired, lambda items: OrderedDict(paired(items)), 0),
    (deque, lambda value: (value.maxlen, *value), lambda items: deque(items[1:], items[0]), 0),
    (bytearray, lambda value: (bytes(value),), lambda items: bytearray(items[0]), 0),
    (Decimal, lambda value: (str(value),), lambda items: Decimal(items[0]), 0),
    (Fraction, Fraction.as_integer_ratio, lambda items: Fraction(*items), 0),
    (UUID, lambda value: (value.bytes,), lambda items: UUID(bytes=items[0]), 0),
    (datetime, partial(moment_items, bool), lambda items: _moment(datetime, *items), 0),
    (time, partial(moment_items, bool), lambda items: _moment(time, *items), 0),
    (date, lambda value: (value.isoformat(),), lambda items: date.fromisoformat(items[0]), 0),
    (timedelta, lambda value: (value.days, value.seconds, value.microseconds), lambda items: timedelta(*items), 0),
)
"""A dict has this form only if one of its keys is not a scalar. Otherwise it is a CBOR map."""
if issubclass(FROZENDICT, Mapping):
    BUILT_IN_FORMS.update(_built_in((FROZENDICT, _unpaired, lambda items: FROZENDICT(paired(items)), 2)))


def sentinel_form(find: Callable[[str], object]) -> Form:
    """Return the form of sentinels, which are stored by name. `find` returns the one of a name, or None."""

    def items(value: Any) -> Iterable[Any]:
        name = value.__name__
        if find(name) is not value:
            raise TypeError(f"the sentinel {value} cannot be replicated: define it once, as a global of that name")
        return (name,)

    def build(items: list[Any]) -> Any:
        if (value := find(items[0])) is None:
            raise UnknownType(f"this release of the program has no sentinel {items[0]}")
        return value

    return Form(BUILT_IN, "sentinel", items, build)


# ------------------------------------------------------------------------------------------------ the program's types


def form_of(kind: Any, stored_as: Mapping[str, str]) -> Form:
    """Return the form of a record. Raises TypeError if two of its fields or members have one stored name."""
    present = name_of(kind)
    name = stored_as.get(present, present)

    def stored(attributes: Iterable[str]) -> dict[str, str]:
        names = {each: stored_as.get(f"{present}.{each}", each) for each in attributes}
        for each, count in Counter(names.values()).items():
            if count > 1:
                raise TypeError(f"{present} has two names that are stored as {each!r}: correct `stored_as`")
        return names

    defaults: dict[str, tuple[Any, Any]]
    if issubclass(kind, enum.Enum):
        return _enum_form(kind, name, stored(kind.__members__))
    if is_model(kind):
        return _model_form(kind, name, stored(kind.model_fields))
    if issubclass(kind, tuple):
        defaults = {each: (kind._field_defaults.get(each, MISSING), MISSING) for each in kind._fields}
    else:
        defaults = {each.name: (each.default, each.default_factory) for each in dataclasses.fields(kind)}
    fields = tuple(_field(each, label, *defaults[each]) for each, label in stored(defaults).items())
    return _record_form(kind, name, fields)


def converted_form(kind: Any, converter: Converter, stored_as: Mapping[str, str]) -> Form:
    """Return the form of a type that the program converts."""
    present, (to_value, from_value) = name_of(kind), converter
    fields = set(kind.model_fields) if is_model(kind) else None  # pydantic drops other ones without a word

    def items(value: Any) -> Iterable[Any]:
        try:
            return (to_value(value),)
        except Exception as error:
            raise TypeError(f"the converter of {present} raised {error!r}") from error

    def build(items: list[Any]) -> Any:
        try:
            value = from_value(items[0])
        except Exception as error:
            raise UnknownType(f"the converter of {present} raised {error!r} for a stored value") from error
        if fields and type(items[0]) is dict and not items[0].keys() <= fields:
            for lost in sorted(items[0].keys() - to_value(value).keys()):
                raise UnknownType(f"{present} has no field {lost!r} in this release of the program")
        return value

    return Form(CONVERTED, stored_as.get(present, present), items, build)


def _enum_form(kind: Any, name: str, stored: dict[str, str]) -> Form:
    members = {label: kind[each] for each, label in stored.items()}

    def items(value: Any) -> Iterable[Any]:
        if not isinstance(value, enum.Flag):
            label = stored.get(value.name)  # `_missing_` may make a member that the class does not list
            return (label,) if label is not None and members[label] is value else (None, value.value)
        # A combination goes by its bits even if it has a name: a later release may give that name more bits.
        bits: list[Any] = [each for each in kind if each in value]
        rest = value.value - sum(each.value for each in bits)
        return (*sorted(stored[each.name] for each in bits), *((None, rest) if rest else ()))

    def build(items: list[Any]) -> Any:
        labels, rest = (items[:-2], items[-1:]) if items[-2:-1] == [None] else (items, [])
        for label in labels:
            if label not in members:
                raise UnknownType(f"{name_of(kind)} has no member {label!r} in this release of the program")
        if issubclass(kind, enum.Flag):
            return member_with(kind, sum(rest) + sum(members[label].value for label in labels))
        return members[labels[0]] if labels else member_with(kind, rest[0])

    return Form(MEMBER, name, items, build, members=tuple(members))


def member_with(kind: Any, value: Any) -> Any:
    """Return the member of an enum that has this value. Raises UnknownType."""
    try:
        return kind(value)
    except ValueError:
        raise UnknownType(f"{name_of(kind)} has no member with the value {value!r} in this release") from None


def _field(attribute: str, name: str, default: Any, factory: Any) -> Field:
    if isinstance(factory, type):  # a function, such as uuid4, may give each replica another value
        return Field(attribute, name, factory() if factory in (list, dict, set) else MISSING, factory)
    is_simple = type(default) in SCALARS or isinstance(default, enum.Enum)
    return Field(attribute, name, default if is_simple else MISSING, None if default is MISSING else lambda: default)


def _cached(kind: type) -> set[str]:
    """Return the cached properties of a class. Their values are not stored, since a read at one replica sets them."""
    return {name for base in kind.__mro__ for name, each in vars(base).items() if isinstance(each, cached_property)}


def _assigned_late(kind: type) -> set[str]:
    """Return the names that `__post_init__` may assign. A frozen class passes them to `object.__setattr__`."""
    found: set[str] = set()
    for base in kind.__mro__:
        if code := getattr(vars(base).get("__post_init__"), "__code__", None):
            found.update(assigned(code))
            if "__setattr__" in code.co_names:
                found.update(each for each in code.co_consts if type(each) is str and each.isidentifier())
    return found


def _managed(kind: type, fields: Iterable[Field]) -> tuple[str, ...]:
    """Return `Form.managed`. Slots, the fields of a tuple and pydantic's deprecated fields only hold their values."""
    members = {name: each for base in reversed(kind.__mro__) for name, each in vars(base).items()}

    def is_managed(member: object) -> bool:
        is_holder = type(member).__name__ in ("member_descriptor", "_tuplegetter", "_DeprecatedFieldDescriptor")
        return inspect.isfunction(members["__getattribute__"]) or (inspect.isdatadescriptor(member) and not is_holder)

    return tuple(each.attribute for each in fields if is_managed(members.get(each.attribute)))


def unstored_reader(kind: Any, form: Form) -> Callable[[Any], dict[str, Any]]:
    """Return a function for the attributes of a record that are not stored as they are, apart from caches.

    A managed field is among them, with what lies behind its getter.
    """
    plain = {each.attribute for each in form.fields}.difference(form.managed)
    slots = {name: slot for name, slot in slots_of(kind).items() if name not in plain}
    skipped, managed = {"__orig_class__", *_cached(kind), *form.derived, *plain}, form.managed

    def read(value: Any) -> dict[str, Any]:
        found = {}
        for name in managed:
            found[name] = value[kind._fields.index(name)] if isinstance(value, tuple) else getattr(value, name)
        found |= {name: item for name, item in getattr(value, "__dict__", {}).items() if name not in skipped}
        return found | slot_values(value, slots) if slots else found

    return read


def _record_form(kind: Any, name: str, fields: tuple[Field, ...]) -> Form:
    is_tuple, attributes = (
        issubclass(kind, tuple),
        {"__orig_class__", *_cached(kind), *(each.attribute for each in fields)},
    )
    base = None if is_tuple else builtin_base(kind)
    derived = () if is_tuple else tuple(sorted(_assigned_late(kind) - attributes - {each.name for each in fields}))
    attributes.update(derived)
    managed, native = _managed(kind, fields), native_base(kind)

    def items(value: Any, losses: Losses = _OF_RESULTS) -> Iterable[Any]:
        if base:
            raise TypeError(f"{kind.__name__} derives from {base.__name__}, whose content would be lost")
        if not is_tuple and (extra := getattr(value, "__dict__", {}).keys() - attributes):
            why = f"{kind.__name__}.{min(extra)} is no field of the dataclass, and would be lost"
            if derived or len(vars(value)) != len(fields):  # released programs pass values that fit by their count
                losses.refuse(why)
            elif not managed:  # a setter may keep `price` as `_price`, which a dry run checks
                losses.lose(why)
        found = _labelled(fields, [getattr(value, field.attribute) for field in fields])
        return found + [
            x for each in derived if each in getattr(value, "__dict__", ()) for x in (each, vars(value)[each])
        ]

    def build(items: list[Any]) -> Any:
        given = paired(items)
        late = {each: given.pop(each) for each in derived if each in given}
        values = _values_of(kind, fields, given)
        if is_tuple:
            return tuple.__new__(kind, values)
        value = object.__new__(kind)
        for field, item in zip(fields, values, strict=True):
            object.__setattr__(value, field.attribute, item)
        if late:
            vars(value).update(late)
        return value

    def fallback(items: list[Any]) -> Any:
        """Skip each setter whose getter has its value from the other fields. That setter may be missing, or refuse."""
        # A base such as `tzinfo` has no content, but insists on its own `__new__`.
        value = (native if native.__basicsize__ == object.__basicsize__ else object).__new__(kind)
        given = paired(items)
        if late := {each: given.pop(each) for each in derived if each in given}:
            vars(value).update(late)
        rows = zip((each.attribute for each in fields), _values_of(kind, fields, given), strict=True)
        for attribute, item in sorted(rows, key=lambda row: row[0] in managed):
            with suppress(Exception):  # a getter may raise until its setter has run
                if attribute in managed and type(found := getattr(value, attribute)) is type(item) and found == item:
                    continue
            object.__setattr__(value, attribute, item)
        return value

    form = Form(RECORD, name, items, build, 2, () if base else fields, derived=derived, managed=managed)
    return form._replace(fallback=fallback) if not is_tuple and (managed or native is not object) else form


def _labelled(fields: Iterable[Field], values: list[Any]) -> list[Any]:
    """Return the label and the value of each field, in turn."""
    found: list[Any] = []
    for at, field in enumerate(fields):
        item, unused = values[at], field.unused
        found += field.name + UNUSED if type(item) is type(unused) and item == unused else field.name, item
    return found


def _values_of(kind: type, fields: tuple[Field, ...], given: dict[str, Any]) -> list[Any]:
    """Return the value of each field of a stored record. Raises UnknownType."""
    values, missing = [], []
    for field in fields:
        if (label := field.name if field.name in given else field.name + UNUSED) in given:
            values.append(given.pop(label))
        elif field.default is None:
            missing.append(field.attribute)
        else:
            values.append(field.default())
    for label in given:
        if not label.endswith(UNUSED):
            raise UnknownType(f"{name_of(kind)} has no field {label!r} in this release of the program")
    if missing:
        raise UnknownType(f"stored values lack {name_of(kind)}.{missing[0]}: give it a constant default")
    return values


def _model_form(kind: Any, name: str, stored: dict[str, str]) -> Form:
    """Return the form of a model of pydantic. No validator runs again, since it may give another value each time.

    Three more fields have what a model keeps besides its own: the names of those that were set, extra fields, and
    private attributes.
    """
    own = tuple(_model_field(each, label, kind.model_fields[each]) for each, label in stored.items())
    slots = ("__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__")
    more = tuple(
        _field(slot, label, None, MISSING) for slot, label in zip(slots, ("+set", "+extra", "+private"), strict=True)
    )
    fields = (*own, *more)
    present = {label: each for each, label in stored.items()}
    attributes, defaults = stored.keys() | _cached(kind), private_defaults(kind)

    def items(value: Any, losses: Losses = _OF_RESULTS) -> Iterable[Any]:
        if extra := vars(value).keys() - attributes:
            losses.refuse(f"{kind.__name__}.{min(extra)} is no field of the model, and would be lost")
        were_set = " ".join(sorted([stored[each] for each in value.__pydantic_fields_set__ if each in stored]))
        found = [getattr(value, each) for each in stored]
        found += were_set, getattr(value, slots[1], None) or None, getattr(value, slots[2], None) or None
        return _labelled(fields, found)

    def build(items: list[Any]) -> Any:
        *values, were_set, extra, private = _values_of(kind, fields, paired(items))
        allows_extra = kind.model_config.get("extra") == "allow"
        if extra and not allows_extra:
            raise UnknownType(f"{name_of(kind)} has no field {min(extra)!r} in this release of the program")
        if absent := [each for each in defaults if each not in (private or ())]:  # the class has gained them
            private = (private or {}) | {each: defaults[each]() for each in absent}
        names = {present[each] for each in (were_set or "").split() if each in present}.union(extra or ())
        rest = names, (extra or {}) if allows_extra else None, (private or {}) if kind.__private_attributes__ else None
        value = object.__new__(kind)
        for slot, item in zip(("__dict__", *slots), (dict(zip(stored, values, strict=True)), *rest), strict=True):
            if not (kind.__pydantic_root_model__ and slot in slots[1:]):
                object.__setattr__(value, slot, item)
        return value

    return Form(RECORD, name, items, build, 2, fields, managed=_managed(kind, own))


@lru_cache(maxsize=1024)
def labels_in(were_set: str, *labels: str) -> tuple[str, ...]:
    """Return the labels of a model that its `+set` lists. Spaces part them there, but `create_model` allows one too."""
    longest_first = sorted((re.escape(each.removesuffix(UNUSED)) for each in labels), key=len, reverse=True)
    return tuple(re.findall(f"({'|'.join(longest_first)}) ", f"{were_set} "))


def private_defaults(kind: Any) -> dict[str, Callable[[], Any]]:
    """Return what makes each private attribute of a model, if its default is the same at every replica."""
    undefined = sys.modules["pydantic_core"].PydanticUndefined
    found: dict[str, Callable[[], Any]] = {}
    for name, info in kind.__private_attributes__.items():
        if isinstance(info.default_factory, type):
            found[name] = info.default_factory
        elif info.default_factory is None and info.default is not undefined:
            found[name] = partial(copy.deepcopy, info.default)
    return found


def _model_field(attribute: str, name: str, info: Any) -> Field:
    """A model copies a default such as `[]` for each instance."""
    if info.is_required() or info.default_factory is not None:
        return _field(attribute, name, MISSING, info.default_factory)
    if type(info.default) in (list, dict, set) and not info.default:
        return _field(attribute, name, MISSING, type(info.default))
    return _field(attribute, name, info.default, MISSING)._replace(default=lambda: copy.deepcopy(info.default))
