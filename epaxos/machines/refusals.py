"""A refusal as bytes, so that a session can keep it for a retry, and the caller gets the class that `apply` has raised.

A plain `Refused` is its text in UTF-8. A subclass is `_NAMED`, and then CBOR [text, classes, args, attributes].
`classes` has [module, name] of the class and of its bases below `Refused`. `args` and each attribute are CBOR of their
own, so that one which cannot be encoded costs no other.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import cbor2

from epaxos.errors import Refused

_NAMED: Final = b"\xff"
"""No text in UTF-8 begins with this byte."""


def encode(error: Exception, *, names_class: bool) -> bytes:
    """Return the bytes of an error. Only a subclass of `Refused` is named."""
    text = str(error).encode(errors="backslashreplace")
    classes = [_name(each) for each in type(error).__mro__ if issubclass(each, Refused) and each is not Refused]
    if not (names_class and classes):
        return text
    attributes = {name: data for name, value in vars(error).items() if (data := _data(value))}
    return _NAMED + cbor2.dumps([text, classes, _data(error.args), attributes])


def decode(data: bytes) -> Refused:
    """Return an instance of the first named class that this process has defined, or else of `Refused`.

    No `__init__` runs, since its parameters need not be the `args` of the error. A class is passed over if its text
    needs an attribute that could not be encoded: otherwise a caller that prints the refusal would raise.
    """
    if not data.startswith(_NAMED):
        return Refused(data.decode())
    text, classes, args, attributes = cbor2.loads(data[len(_NAMED) :])
    known = {_name(each): each for each in _subclasses(Refused)}
    values = {name: cbor2.loads(value) for name, value in attributes.items()}
    error = Refused(text.decode())
    vars(error).update(values)
    for at, name in enumerate(map(tuple, classes)):
        with suppress(Exception):  # `__str__` is code of the program
            # A base may make another text of the same arguments.
            made = _made(known[name], cbor2.loads(args) if args and not at else error.args)
            vars(made).update(values)
            str(made)
            return made
    return error


def _made(kind: type[Refused], args: Sequence[object]) -> Refused:
    """Return an instance. Of two built-in bases, such as `OSError`, only the one with its layout can make it."""
    layout: Any = kind
    while layout.__module__ != "builtins":
        layout = layout.__base__
    error: Refused = layout.__new__(kind, *args)
    layout.__init__(error, *args)
    return error


def _name(kind: type) -> tuple[str, str]:
    return kind.__module__, kind.__qualname__


def _subclasses(kind: type[Refused]) -> Iterator[type[Refused]]:
    for each in kind.__subclasses__():
        yield each
        yield from _subclasses(each)


def _data(value: object) -> bytes:
    """Return a value as CBOR, or nothing if it would not come back."""
    with suppress(Exception):  # the value is the program's, and a failure here would stop every replica
        data = cbor2.dumps(value)
        cbor2.loads(data)
        return data
    return b""
