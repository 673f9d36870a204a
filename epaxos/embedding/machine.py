"""The state machine of a replicated object.

A command is a CBOR array of calls (`method.py`), and its reply an array of their outcomes. An outcome is the result, or
an exception under the tag `_RAISED`. Snapshots are the job of `state.py`.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import cbor2

from epaxos import cbor
from epaxos.embedding.method import SIMPLE, Method
from epaxos.embedding.replicated import Replicated
from epaxos.embedding.schema import Schema, schema_of
from epaxos.embedding.state import ObjectState
from epaxos.embedding.values import SCALARS, Codec
from epaxos.engine.apply.applied_log import LogEntry
from epaxos.errors import MachineError, Refused, Rejected, Unknown
from epaxos.machines.interface import StateMachine

HOST_ERRORS: Final = (MemoryError, OSError, RecursionError, ImportError, SystemError)
"""Exceptions that another host may not raise. Going on after one would let the replicas diverge."""
_RAISED: Final = 26
"""Content: [[[module, class], …], text, the encoding of [args, attributes] or null]."""


def array_of(items: Sequence[bytes]) -> bytes:
    """Return the CBOR array of encoded items. Its head is the encoding of their number, with another major type."""
    count = cbor.dumps(len(items))
    return b"".join([bytes([0x80 | count[0]]), count[1:], *items])


class ObjectMachine(StateMachine):
    """Applies calls to an instance of a replicated class."""

    def __init__(self, make: Callable[[], Replicated]) -> None:
        """`make` is as for `ObjectState`. Raises TypeError or ValueError if a new instance cannot be saved."""
        self._schema = schema_of(make)
        self.stored = ObjectState(make)
        self.state = self.stored.object
        vars(self).update(machine_name=self.stored.name)

    @property
    def snapshot_version(self) -> int:  # type: ignore[override]  # it depends on the format that is in use
        return self.stored.snapshot_version

    def apply(self, command: bytes) -> bytes:
        if not (calls := _calls_in(command)):
            raise Refused("this replica runs a replicated object: call its methods instead of proposing bytes")
        return array_of([self._call(call) for call in calls])

    def _call(self, call: list[Any]) -> bytes:
        method, args, kwargs = _decode(self._schema, call)
        try:
            result = method.function(self.state, *args, **kwargs)
        except Exception as error:
            if method.writes and isinstance(error, HOST_ERRORS):
                raise MachineError(
                    f"{method.function.__qualname__} raised {error!r}, which depends on the host"
                ) from error
            method.bind(args, kwargs)  # raises for the call of a release with other parameters, which may apply it
            return _raised(self._schema.codec, error)
        try:
            return cbor.dumps(result) if type(result) in SIMPLE else self._schema.codec.dumps_legacy(result)
        except (TypeError, ValueError, AttributeError) as error:
            return _raised(self._schema.codec, TypeError(f"{method.name} was applied, but has no result: {error}"))

    def save(self) -> Iterable[bytes]:
        return self.frozen_view()

    def frozen_view(self) -> Iterable[bytes]:
        return self.stored.freeze()

    def load(self, chunks: Iterable[bytes]) -> None:
        self.stored.load(chunks)
        self.state = self.stored.object


def _calls_in(command: bytes) -> list[list[Any]]:
    """Return the calls, or none for other bytes that a program has proposed."""
    try:
        calls = cbor2.loads(command)
    except cbor2.CBORDecodeError as error:
        if isinstance(error.__cause__, HOST_ERRORS):
            raise
        return []
    return calls if type(calls) is list and all(type(call) is list and len(call) > 1 for call in calls) else []


def _decode(schema: Schema, call: list[Any]) -> tuple[Method, list[Any], dict[str, Any]]:
    method, args = schema.methods.get(call[0]), call[1]
    if method is None:
        raise MachineError(f"{schema.cls.__name__} has no method {call[0]!r} here: run the release that has it")
    if not SCALARS.issuperset(map(type, args)):
        args = schema.codec.restore(args)
    return method, args, schema.codec.restore(call[2]) if len(call) > 2 else {}


def _raised(codec: Codec, error: Exception) -> bytes:
    classes = [[each.__module__, each.__qualname__] for each in type(error).__mro__]
    text, content = "", None
    with suppress(Exception):  # `__str__` is code of the program, and may depend on the arguments
        text = str(error).encode(errors="backslashreplace").decode()
    with suppress(TypeError, ValueError, AttributeError):
        content = codec.dumps_legacy([error.args, vars(error)])
    return cbor2.dumps(cbor2.CBORTag(_RAISED, [classes, text, content]))


def result_of(codec: Codec, outcome: Any) -> Any:
    """Return the result in a decoded outcome, or raise its exception."""
    if type(outcome) is not cbor2.CBORTag or outcome.tag != _RAISED:
        return codec.restore(outcome)
    classes, text, content = outcome.value
    args, attributes = ((text,), {}) if content is None else codec.loads(content)
    for module, name in classes:
        with suppress(
            KeyError, AttributeError, TypeError
        ):  # a class that cannot be found or made gives way to its base
            kind: Any = functools.reduce(getattr, name.split("."), sys.modules[module])
            if issubclass(kind, Exception) and not issubclass(kind, Rejected | Unknown):  # the call was applied
                error = kind(*args) if module == "builtins" else kind.__new__(kind)
                error.args = args
                vars(error).update(attributes)
                break
    else:
        error = Refused(text)
    raise error


class Call(NamedTuple):
    """One call of a method that writes, as the log has it. It may have raised an exception."""

    id: str
    """The identifier of the call. It is the same at every replica."""
    method: str
    arguments: dict[str, Any]
    """By the names of the parameters, defaults included."""


def calls_of(cls: type[Replicated], entry: LogEntry) -> list[Call]:
    """Return the calls in an entry of the log of a replicated object, in order."""
    calls = []
    for number, call in enumerate(_calls_in(entry.payload)):
        method, args, kwargs = _decode(schema_of(cls), call)
        bound = method.bind(args, kwargs)
        bound.apply_defaults()
        calls.append(Call(f"{entry.id}.{number}", method.name, dict(bound.arguments)))
    return calls
