"""A replicated object under test: its machine, and calls of it that are recorded instead of proposed."""

import functools
import itertools
from collections.abc import Callable, Iterable
from contextlib import suppress
from random import Random
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import cbor2

from epaxos.machines.object_commands import SEED_BYTES, Header, command_of
from epaxos.objects.encoding.canonical import canonical
from epaxos.objects.machine import ObjectMachine
from epaxos.objects.method import Method
from epaxos.objects.outcomes import result_of
from epaxos.objects.schema import schema_of
from epaxos.storage.identity import NEWEST_VERSION

_BEGAN_MS: Final = 1_800_000_000_000
_STEP_MS: Final = (-2_000, 10_000)
"""The least and the most by which the time of a call is after that of the call before."""


class SortingMachine(ObjectMachine):
    """Sorts the dicts and sets in its replies, so that equal results are equal bytes. It runs calls of any release."""

    def __init__(self, make: Callable[[], Any]) -> None:
        super().__init__(make)
        self.stored.is_legacy = False

    def apply(self, command: bytes) -> bytes:
        return canonical(cbor2.loads(super().apply(command)))

    def _admit(self, header: Header | None, calls: list[list[Any]]) -> None:
        pass


class Recorded(NamedTuple):
    """One call, as a command of its own."""

    command: bytes
    keys: list[bytes]
    writes: bool
    method: str
    text: str
    """The call as a program would write it."""

    def conflicts(self, other: Recorded) -> bool:
        """True if two writes run in one order at all replicas."""
        return not self.keys or not other.keys or not set(self.keys).isdisjoint(other.keys)


def record(cls: Callable[[], Any], calls: Callable[[Any, Random], object], seed: int, count: int) -> list[Recorded]:
    """Return at least `count` calls that `calls(handle, rng)` makes. Raises TypeError if it makes none.

    Each call returns its result, so that the next can use it. One that raises returns None, and is left to the checks.
    """
    schema, machine, recorded = schema_of(cls), SortingMachine(cls), list[Recorded]()
    rng, chance = Random(seed), Random(f"headers {seed}")
    times_ms = itertools.accumulate(iter(lambda: chance.randint(*_STEP_MS), None), initial=_BEGAN_MS)

    def add(method: Method, /, *args: Any, **kwargs: Any) -> Any:
        call, keys = method.encode(args, kwargs)
        header = Header(next(times_ms), chance.randbytes(SEED_BYTES), keys, False, schema.signatures([call]))
        command = command_of([call], header._replace(version=NEWEST_VERSION))
        arguments = [*map(repr, args), *(f"{name}={value!r}" for name, value in kwargs.items())]
        recorded.append(Recorded(command, keys, method.writes, method.name, f"{method.name}({', '.join(arguments)})"))
        with suppress(Exception):
            return result_of(schema.codec, cbor2.loads(ObjectMachine.apply(machine, command))[0])
        return None

    handle = SimpleNamespace()
    for name, method in schema.methods.items():
        *path, last = name.split(".")
        part = handle
        for each in path:
            part = vars(part).setdefault(each, SimpleNamespace())
        setattr(part, last, functools.partial(add, method))
    while (before := len(recorded)) < count:
        calls(handle, rng)
        if len(recorded) == before:
            raise TypeError("calls(handle, rng) has called no method of the handle")
    return recorded


def reversed_order(writes: Iterable[Recorded]) -> list[Recorded]:
    """Return the writes in an order that a replica may have: each one directly after the last that conflicts."""
    order: list[Recorded] = []
    for call in writes:
        order.insert(next((at + 1 for at in reversed(range(len(order))) if order[at].conflicts(call)), 0), call)
    return order
