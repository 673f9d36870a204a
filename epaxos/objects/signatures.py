"""The signature of a method as bytes, and whether a call means the same under two signatures.

A call has only the arguments that the program passed, so its meaning depends on the order, the defaults and the
annotations of the parameters. A proposer checks each write against the signatures of the other voters (`deploys.py`).
The command also carries the proposer's signatures, for a later release of the class that finds it in the log.

A signature is a CBOR array with `[name, kind, default, annotation]` for each parameter.
"""

import ast
import functools
from collections.abc import Mapping, Sequence
from contextlib import suppress
from inspect import Parameter, Signature
from typing import Any, Final

import cbor2

from epaxos.objects.annotations import annotation_of, misfit
from epaxos.objects.encoding.type_forms import RECORD
from epaxos.objects.values import SCALARS, Codec

DEFAULT_CHARS_MAX: Final = 40
"""A longer default is replaced by its digest."""
_KIND: Final[Any] = type(Parameter.KEYWORD_ONLY)
_VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def encode_signature(signature: Signature, hints: Mapping[str, Any], codec: Codec) -> bytes:
    """Return the bytes of a signature whose parameters have these type hints.

    Logged calls have these bytes. So only the types of `Codec.older` count, or an unedited method would look changed.
    """
    rows = []
    for name, each in signature.parameters.items():
        annotation = annotation_of(hints.get(name), codec.older.forms)
        if annotation and each.kind in _VARIADIC:
            annotation = [["tuple", annotation, None] if each.kind is each.VAR_POSITIONAL else ["dict", [], annotation]]
        rows.append([name, int(each.kind), _default(each.default, codec.older), annotation])
    return cbor2.dumps(rows)


def _default(value: Any, codec: Codec) -> str | None:
    """Return a text that is equal in two releases if their defaults are, or None if there is no default."""
    if value is Parameter.empty:
        return None
    if type(value) in SCALARS and (text := _short_text(value)):
        return text
    form = codec.forms.get(type(value))
    name = type(value).__name__ if form is None else form.name
    if form is None or not (form.tag == RECORD or form.is_standard):  # a new field changes the digest of a record
        with suppress(TypeError, ValueError):
            return f"{name} {codec.digest(value):x}"
    return name


def _short_text(scalar: Any) -> str:
    """Return the `repr` of a scalar if it is short, or else an empty text."""
    if type(scalar) is int and scalar.bit_length() > 4 * DEFAULT_CHARS_MAX:  # `repr` refuses a huge number
        return ""
    return text if len(text := repr(scalar)) <= DEFAULT_CHARS_MAX else ""


@functools.lru_cache(maxsize=1024)
def _decode(data: bytes) -> Signature:
    """Return a signature whose defaults are the texts of `_default`, and whose annotations are an `Annotation` each."""
    rows = cbor2.loads(data)
    return Signature(
        [Parameter(name, _KIND(kind), default=text or Parameter.empty, annotation=to) for name, kind, text, to in rows]
    )


def arguments_of(
    made: bytes, args: Sequence[Any], kwargs: Mapping[str, Any], present: tuple[bytes, Signature] | None
) -> dict[str, Any]:
    """Return the arguments of a call that was `made` under an earlier signature, with the defaults of that time.

    The log has only the digest of a default that is not a short scalar. It is left out unless the `present` one is
    equal.
    """
    before, now = _decode(made), {} if present is None else _decode(present[0]).parameters
    bound = before.bind(*args, **kwargs)
    passed = set(bound.arguments)
    bound.apply_defaults()
    found: dict[str, Any] = {}
    for name, value in bound.arguments.items():
        if name in passed or before.parameters[name].kind in _VARIADIC:
            found[name] = value
        elif present is not None and name in now and now[name].default == value:
            found[name] = present[1].parameters[name].default
        else:
            with suppress(ValueError, SyntaxError):
                found[name] = ast.literal_eval(value)
    return found


def is_default(made: bytes, name: str, value: Any) -> bool:
    """True if a value is the default of a parameter in the signature `made`, and that is a short scalar."""
    text = _decode(made).parameters[name].default
    return text is not Parameter.empty and type(value) in SCALARS and _short_text(value) == text


def difference(made: bytes, run: bytes, args: Sequence[Any], kwargs: Mapping[str, Any], codec: Codec) -> str:
    """Return why a call that was `made` under one signature means something else under another, or an empty text."""
    if made == run:
        return ""
    before, now = _decode(made), _decode(run)
    places, names = range(len(args)), {name: name for name in kwargs}
    try:
        now_places = now.bind(*places, **names).arguments
    except TypeError as error:
        return f"has other parameters ({error})"
    before_places = before.bind(*places, **names).arguments
    for name, parameter in before.parameters.items():
        if name not in now.parameters or parameter.kind in _VARIADIC:
            continue
        if before_places.get(name) != now_places.get(name):
            return f"has `{name}` in another place (pass the arguments by name)"
        if name not in before_places and parameter.default != now.parameters[name].default:
            return f"has another default for `{name}` (pass it)"
    for name, value in now.bind(*args, **kwargs).arguments.items():
        was = next((each for each, place in before_places.items() if place == now_places[name]), None)
        annotation = [] if was is None else before.parameters[was].annotation
        if why := misfit(value, annotation, now.parameters[name].annotation, codec.forms):
            return f"has another type for `{name}` (it {why} in the call)"
    return ""
