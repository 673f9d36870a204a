"""Checks whether a replicated class can be replicated, by the checks of `machines.py`."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from random import Random
from types import SimpleNamespace
from typing import Any, Final, TypeVar, cast

from epaxos.embedding.machine import ObjectMachine, array_of
from epaxos.embedding.method import Method
from epaxos.embedding.replicated import Replicated
from epaxos.embedding.schema import schema_of
from epaxos.testing.machines import COUNT, MachineFault, MachineReport, Make, check_machine

T = TypeVar("T", bound=Replicated)

_ANSWER: Final = re.compile(r"""b'\\x81(?:[^'\\]|\\.)*'|b"\\x81(?:[^"\\]|\\.)*\"""")
"""The `repr` of a command or a reply with one call."""
_ORDER: Final = "The order of a dict or a set differs between replicas: sort its items, or use an OrderedDict."


class _Checked(ObjectMachine):
    def frozen_view(self) -> Iterable[bytes]:
        try:
            return list(super().frozen_view())
        except TypeError as error:
            raise MachineFault("save", str(error)) from None


def check_replicated(
    cls: type[T],
    calls: Callable[[T, Random], object],
    *,
    seed: int = 0,
    count: int = COUNT,
    invariant: Callable[[T], object] | None = None,
) -> MachineReport:
    """Try a replicated class: determinism, snapshots, the order of dicts and sets, and the keys of its methods.

    `calls(handle, rng)` calls one or more methods of `handle`, with arguments that it draws from `rng`. The calls are
    only recorded, and return None. `invariant` gets the object after each call. Raises MachineFault.
    """
    schema, rng = schema_of(cls), Random(seed)
    recorded: list[tuple[bytes, list[bytes], bool]] = []
    shown: dict[bytes, str] = {}

    def record(method: Method, /, *args: Any, **kwargs: Any) -> None:
        call, keys = method.encode(args, kwargs)
        recorded.append((array_of([call]), keys, method.writes))
        arguments = [*map(repr, args), *(f"{name}={value!r}" for name, value in kwargs.items())]
        shown[array_of([call])] = f"{method.name}({', '.join(arguments)})"

    def readable(found: re.Match[str]) -> str:
        data = ast.literal_eval(found[0])
        with suppress(Exception):  # it may be cut short, or an exception
            return shown.get(data) or repr(schema.codec.loads(data)[0])
        return found[0]

    handle = SimpleNamespace(**{name: functools.partial(record, each) for name, each in schema.methods.items()})
    while (before := len(recorded)) < count:
        calls(cast(T, handle), rng)
        if len(recorded) == before:
            raise TypeError("calls(handle, rng) has called no method of the handle")
    every_key = {b"", *(key for _, keys, _ in recorded for key in keys)}
    commands = ((data, (), keys) if writes else (data, keys or every_key, ()) for data, keys, writes in recorded)
    make: Make = functools.wraps(cls, updated=())(lambda: _Checked(cls))  # other processes find it by that name
    check = None if invariant is None else lambda machine: invariant(machine.state)
    try:
        return check_machine(make, lambda _: next(commands), seed=seed, count=count, invariant=check)
    except MachineFault as fault:
        advice = f"\n{_ORDER}" if fault.check in ("save and load", "determinism") else ""
        raise MachineFault(fault.check, _ANSWER.sub(readable, fault.text) + advice) from None
