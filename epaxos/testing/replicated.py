"""Checks whether a replicated class can be replicated, by the checks of `machines.py`."""

from __future__ import annotations

import ast
import functools
import itertools
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from random import Random
from types import SimpleNamespace
from typing import Any, Final, TypeVar, cast

from epaxos.embedding.commands import SEED_BYTES, command_of
from epaxos.embedding.machine import ObjectMachine
from epaxos.embedding.method import Method
from epaxos.embedding.replicated import Replicated
from epaxos.embedding.schema import schema_of
from epaxos.testing.checkers.host_values import NOW, host_values
from epaxos.testing.machines import COUNT, SHOWN_BYTES, MachineFault, MachineReport, Make, apply, check_machine

T = TypeVar("T", bound=Replicated)

_BYTES: Final = re.compile(r"""(b'\\x8[12](?:[^'\\]|\\.)*'|b"\\x8[12](?:[^"\\]|\\.)*")(?: and \d+ bytes more)?""")
"""The `repr` of a command or a reply with one call."""
_BEGAN_MS: Final = 1_800_000_000_000
_STEP_MS: Final = (-2_000, 10_000)
"""The least and the most by which the time of a call is after that of the call before."""
_CAUSES: Final = {
    "it changed the state": "A method with `@epaxos.reads` must change nothing: look for `setdefault` or `pop`.",
    "PYTHONHASHSEED": "The order of a set and `hash` differ between processes: sort the items.",
    "run a second time": "A method depends on something outside of the object, such as a global, a clock or `id`.",
    "loaded machine": "A method depends on the order of a dict or set, or on a transient attribute.",
}
"""The cause of a fault whose text has these words, if no method takes a value from its host."""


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
    chance = Random(f"headers {seed}")
    times_ms = itertools.accumulate(iter(lambda: chance.randint(*_STEP_MS), None), initial=_BEGAN_MS)

    def record(method: Method, /, *args: Any, **kwargs: Any) -> None:
        call, keys = method.encode(args, kwargs)
        command = command_of([call], next(times_ms), chance.randbytes(SEED_BYTES), keys)
        recorded.append((command, keys, method.writes))
        arguments = [*map(repr, args), *(f"{name}={value!r}" for name, value in kwargs.items())]
        shown[command[:SHOWN_BYTES]] = f"{method.name}({', '.join(arguments)})"

    def readable(found: re.Match[str]) -> str:
        data = ast.literal_eval(found[1])
        with suppress(Exception):  # a reply may be cut short, or an exception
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
    taken = host_values(functools.partial(_run, make, [data for data, _, _ in recorded]))
    for each in taken:
        if each.replacement == NOW and each.module == schema.cls.__module__:
            raise MachineFault("determinism", str(each))
    try:
        return check_machine(make, lambda _: next(commands), seed=seed, count=count, invariant=check)
    except MachineFault as fault:
        causes = [cause for words, cause in _CAUSES.items() if words in fault.text]
        if fault.check == "determinism" and taken:
            causes = [str(each) for each in taken]
        raise MachineFault(fault.check, "\n".join([_BYTES.sub(readable, fault.text), *causes])) from None


def _run(make: Make, commands: list[bytes]) -> None:
    with suppress(MachineFault):  # the checks report it
        machine = make()
        for command in commands:
            apply(machine, command)
