"""What annotations tell beforehand: whether a state can be saved, and whether a worker can read a result."""

import abc
import functools
import types
import typing
from annotationlib import Format
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

import cbor2

from epaxos.node.embedding.recognition import is_model
from epaxos.objects.annotations import Forms, alias_of, attribute_hints, behind_alias, hints_of
from epaxos.objects.encoding.converted import declared_fields
from epaxos.objects.encoding.type_forms import (
    BUILT_IN,
    CONVERTED,
    RECORD,
    SCALARS,
    UNUSED,
    Form,
    paired,
    private_defaults,
)
from epaxos.objects.method import Method
from epaxos.objects.replicated import options_of
from epaxos.objects.schema import Schema
from epaxos.objects.values import REQUIRED, Tables, advice_for

_PLAIN_GENERICS: Final = (list, typing.Union, types.UnionType)
"""They have no form, and hold only what their arguments say, as the classes of `collections.abc` do."""


def _classes(hints: Mapping[str, Any], forms: Forms, follows: Callable[[str], bool]) -> Iterator[tuple[str, type]]:
    """Yield each class that values of these hints may have, with its place. `follows` picks fields, as `Job.due`."""
    left, seen = list(hints.items()), set()
    for place, hint in left:
        if alias := alias_of(hint):
            left += [(place, each) for each in behind_alias(hint)[alias in seen :]]
            seen.add(alias)
            continue
        kind = typing.get_origin(hint) or hint
        left += [(place, each) for each in typing.get_args(hint)[: 1 if kind is typing.Annotated else None]]
        if isinstance(kind, type) and kind not in seen and kind.__module__ not in ("typing", "types"):
            seen.add(kind)
            yield place, kind
            left += [(place, each) for each in forms if kind.__module__ != "builtins" and kind in each.__mro__]
            with suppress(Exception):  # the program may never have evaluated these annotations
                left.extend(each for each in _hints_within(kind, forms) if kind not in forms or follows(each[0]))


def _hints_within(kind: Any, forms: Forms) -> Iterator[tuple[str, Any]]:
    """Yield the place and the hint of each field, private attribute, or key of a TypedDict."""
    if (form := forms.get(kind)) and form.fields:
        hints = hints_of(kind)
        yield from ((f"{form.name}.{each.name}", hints.get(each.attribute)) for each in form.fields)
        for name in kind.__private_attributes__ if is_model(kind) else ():
            yield f"{form.name}.{name}", typing.get_type_hints(kind, format=Format.FORWARDREF).get(name)
    elif hasattr(kind, "__total__"):
        yield from ((kind.__name__, each) for each in hints_of(kind).values())


def _describes_others(kind: Any) -> bool:
    """True for a protocol, a TypedDict, and the like of `Sequence` or `EmailStr`, whose values have other classes."""
    is_bare = kind.__base__ is object and hasattr(kind, "__get_pydantic_core_schema__")
    is_abstract = (is_bare or isinstance(kind, abc.ABCMeta)) and kind.__init__ is object.__init__
    return is_abstract or getattr(kind, "_is_protocol", False) or hasattr(kind, "__total__")


def unsaveable(schema: Schema) -> str:
    """Return why a value that the annotations of the state allow would end the snapshots, or an empty text."""
    hints = {
        f"{cls.__name__}.{name}": hint
        for cls, names in schema.attributes.items()
        for name, hint in attribute_hints(cls).items()
        if name in names - options_of(cls).transient
    }
    known: tuple[Any, ...] = (*SCALARS, list, *schema.codec.forms, *schema.attributes)
    for place, kind in _classes(hints, schema.codec.forms, bool):
        if not _describes_others(kind) and not any(kind in each.__mro__ for each in known):
            return f"{place} may hold a {kind.__name__}, which no snapshot can have: {advice_for(kind)}"
    return ""


@functools.lru_cache(maxsize=1024)
def readable(schema: Schema, method: Method) -> str | None:
    """At a worker: return the `Codec.names` of a method's result as lines, or None if it has no annotation."""
    if (hint := hints_of(method.function).get("return", Any)) is Any:
        return None
    forms = schema.codec.given_forms
    classes = tuple(f"{forms[kind].name}." for _, kind in _classes({"": hint}, forms, bool) if kind in forms)
    return "\n".join(sorted(each for each in schema.codec.names() if f"{each}.".startswith(classes)))


@functools.lru_cache(maxsize=64)
def unreadable(schema: Schema, method: Method, of_worker: str) -> str:
    """At a replica: return what the result may have, and a worker cannot read. It drops the fields that it lacks."""
    forms, names = schema.codec.given_forms, set(of_worker.split("\n"))
    for _, kind in _classes({"": hints_of(method.function).get("return")}, forms, names.__contains__):
        if (form := forms.get(kind)) and form.tag != BUILT_IN:
            needed = {each[:-1] for each in names if each.endswith(REQUIRED) and each.rpartition(".")[0] == form.name}
            for each in sorted({form.name, *(f"{form.name}.{member}" for member in form.members)} - names):
                return f"may return {each}, which this worker lacks"
            for each in sorted(needed - {f"{form.name}.{label}" for label in form.labels()}):
                return f"returns no {each}, for which this worker has no default"
    return ""


def _is_open(hint: Any, forms: Forms, seen: set[object]) -> bool:
    """True if a value of this hint may hold a record that the hint does not name."""
    kind, items = typing.get_origin(hint) or hint, typing.get_args(hint)
    if kind is typing.Literal or kind is ... or (isinstance(kind, type) and (kind in SCALARS or kind in seen)):
        return False
    form = forms.get(kind) if isinstance(kind, type) else None
    if alias := alias_of(hint):
        items = behind_alias(hint)[alias in seen :]
        seen.add(alias)
    elif kind is typing.Annotated:
        items = items[:1]
    elif form is not None and form.tag == CONVERTED:
        return not form.is_standard
    elif (form is not None and form.tag != BUILT_IN) or hasattr(kind, "__total__"):
        seen.add(kind)
        items = (*_field_hints(kind, forms), *(each for each in forms if kind in each.__mro__))
    elif form is None and kind not in _PLAIN_GENERICS and getattr(kind, "__module__", "") != Collection.__module__:
        return True
    elif not items:
        return form is None or issubclass(kind, Collection)
    return any(_is_open(type(None) if each is None else each, forms, seen) for each in items)


def _field_hints(kind: Any, forms: Forms) -> list[Any]:
    """Return a hint for each value that a record or a TypedDict stores, or `Any` where it has none."""
    hints = hints_of(kind)
    if kind not in forms:
        return [hints.get(each, Any) for each in kind.__required_keys__ | kind.__optional_keys__]
    if not is_model(kind):
        return [hints.get(each, Any) for each in (*forms[kind].derived, *(f.attribute for f in forms[kind].fields))]
    has_more = kind.__private_attributes__ or kind.model_config.get("extra") == "allow"
    return [Any] if has_more else list(hints.values())


@functools.lru_cache(maxsize=64)
def _returned_records(schema: Schema, tables: Tables) -> dict[tuple[int, str], tuple[Form, set[str]]]:
    """Return each record that some method may return, with its fields. One open annotation allows them all."""
    forms = tables.forms
    hints = {name: hints_of(method.function).get("return", Any) for name, method in schema.methods.items()}
    returned = [kind for _, kind in _classes(hints, forms, bool) if kind in forms]
    if any(_is_open(hint, forms, set()) for hint in hints.values()):
        returned = list(forms)
    found: dict[tuple[int, str], tuple[Form, set[str]]] = {}
    for kind in returned:
        form = forms[kind]
        if form.tag == RECORD:
            private = private_defaults(kind) if is_model(kind) else ()
            found[form.tag, form.name] = form, {*private, *(each.name for each in form.fields)}
        elif form.tag == CONVERTED and not form.is_standard:
            found[form.tag, form.name] = form, {*declared_fields(kind), *getattr(kind, "model_fields", ())}
    return found


def _lacked_fields(schema: Schema, plain: cbor2.CBORTag, form: Form, fields: set[str]) -> set[str]:
    """Return the fields that an undecoded record lacks. Of a converted one, only those count that its converter writes.

    A dict with a key that the converter does not write is an earlier form, which may have the field by another name.
    """
    _, *items = plain.value
    if form.tag == RECORD:
        stored = paired(items)
        return fields.difference((label.removesuffix(UNUSED) for label in stored), stored.get("+private") or ())
    if not isinstance(given := items[0], Mapping) or not (lacked := fields - given.keys()):
        return set()
    (written,) = form.items(schema.codec.restore(plain))
    return lacked & written.keys() if isinstance(written, dict) and given.keys() <= written.keys() else set()


def dropped_field(schema: Schema, arguments: Any) -> str:
    """At a replica: return a field that a record in a worker's undecoded arguments lacks, if results may have one.

    The worker may have read that record, and dropped the unknown field. Its write would reset the field.
    """
    returned = _returned_records(schema, schema.codec.tables)
    for name, plain in _tagged(arguments) if returned else ():
        if (record := returned.get((plain.tag, name))) and (lacked := _lacked_fields(schema, plain, *record)):
            return f"{name}.{min(lacked)}"
    return ""


def _tagged(arguments: Any) -> Iterator[tuple[str, cbor2.CBORTag]]:
    """Yield each value with a form in some undecoded arguments, after the name of its type."""
    left = [arguments]
    for plain in left:
        if isinstance(plain, cbor2.CBORTag):
            name, *items = plain.value
            yield name, plain
            left += items
        elif type(plain) not in SCALARS:
            left += plain.values() if isinstance(plain, Mapping) else plain
