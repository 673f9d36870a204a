"""Checks whether a replicated class can be replicated, by the checks of `machines.py`."""

import ast
import functools
import gc
import random
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from random import Random
from types import FrameType
from typing import Any, Final, NamedTuple

from epaxos.machines.object_commands import SEED_BYTES, Header
from epaxos.objects.decided import RUNNING, Decided, KeyClock
from epaxos.objects.replicated import Replicated
from epaxos.objects.schema import schema_of
from epaxos.testing.checkers.objects import Recorded, SortingMachine, record, reversed_order
from epaxos.testing.machines import COUNT, SHOWN_BYTES, MachineFault, MachineReport, Make, apply, check_machine, save

_BYTES: Final = re.compile(r"""(b'\\x8[12](?:[^'\\]|\\.)*'|b"\\x8[12](?:[^"\\]|\\.)*")(?: and \d+ bytes more)?""")
"""The `repr` of a command or a reply with one call."""
_PREFIXES: Final = 8
"""The number of prefixes of the calls that are tried in another order."""
_CAUSES: Final = {
    "it changed the state": "A method with `@epaxos.reads` must change nothing: look for `setdefault` or `pop`.",
    "PYTHONHASHSEED": "The order of a set and `hash` differ between processes: sort the items.",
    "run a second time": "A method depends on something outside of the object, such as a global, a clock or `id`.",
    "loaded machine": "A method depends on the order of a set, or on a transient attribute.",
    "ran in another order": "The order of a dict differs between replicas if calls without a common key insert into "
    "it: sort its items, or name no keys in the methods that insert.",
}
"""The cause of a fault whose text has these words, if no method takes a value from its host."""
NOW: Final = "epaxos.now()"
_RANDOM: Final = "epaxos.random()"
_REPLACEMENTS: Final = {
    **dict.fromkeys(("time.time", "time.time_ns", "datetime.now", "datetime.utcnow"), NOW),
    **dict.fromkeys(("datetime.today", "date.today"), NOW),
    **dict.fromkeys(("uuid.uuid1", "uuid.uuid4", "uuid.uuid7"), "epaxos.uuid()"),
    **dict.fromkeys(("posix.urandom", "secrets.token_bytes", "secrets.token_hex", "secrets.token_urlsafe"), _RANDOM),
    **dict.fromkeys(("time.monotonic", "time.monotonic_ns", "time.perf_counter"), f"{NOW} or an argument"),
}
"""The function to use in place of each that differs between replicas."""
_NOT_THE_PROGRAM: Final = sys.stdlib_module_names | {__name__.partition(".")[0]}


class HostValue(NamedTuple):
    """One place at which a program calls a function whose result differs between replicas."""

    module: str
    place: str
    function: str
    replacement: str

    def __str__(self) -> str:
        return f"{self.place} calls {self.function}(), which differs between replicas: use {self.replacement}."


def host_values(run: Callable[[], object]) -> list[HostValue]:
    """Call `run`, and return each place outside of the standard library and this package that took a host value.

    `check_replicated` names them as the cause when two runs differ. A clock may also give both runs the same value, as
    `date.today` does, so the class's own calls of a wall clock are a fault in any case.
    """
    found: dict[HostValue, None] = {}

    def profile(frame: FrameType, event: str, called: Any) -> None:
        if event == "c_call":
            caller, owner = frame, called.__self__
            name = f"{called.__module__}.{called.__name__}" if called.__module__ else called.__qualname__
        elif event == "call" and frame.f_back is not None:
            caller, owner = frame.f_back, frame.f_locals.get("self") if _package(frame) == "random" else None
            name = f"{_package(frame)}.{frame.f_code.co_name}"
        else:
            return
        is_unseeded = owner is random.random.__self__ or isinstance(owner, random.SystemRandom)  # type: ignore[attr-defined]
        replacement = _RANDOM if is_unseeded else _REPLACEMENTS.get(name)
        if replacement and _package(caller) not in _NOT_THE_PROGRAM:
            name = f"random.{name.rpartition('.')[2]}" if is_unseeded else name.replace("posix", "os")
            found[HostValue(caller.f_globals.get("__name__", ""), _place(caller), name, replacement)] = None

    before, was_collecting = sys.getprofile(), gc.isenabled()
    gc.disable()  # callbacks and finalizers would run between the calls, and what they take is not the program's
    sys.setprofile(profile)
    try:
        run()
    finally:
        sys.setprofile(before)
        if was_collecting:
            gc.enable()
    return list(found)


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def _place(frame: FrameType) -> str:
    """Return the function and its line. Generated code, such as a dataclass's `__init__`, counts as its caller."""
    while frame.f_code.co_filename.startswith("<") and frame.f_back and _package(frame.f_back) not in _NOT_THE_PROGRAM:
        frame = frame.f_back
    return f"{frame.f_code.co_qualname} (line {frame.f_lineno})"


class _Checked(SortingMachine):
    def frozen_view(self) -> Iterable[bytes]:
        try:
            frozen = super().frozen_view()
            self._check_arrays()
        except TypeError as error:
            raise MachineFault("save", str(error)) from None
        return frozen

    def _check_arrays(self) -> None:
        """A replica only warns of a lost `dtype` or `shape`, since it cannot tell those from a cache."""
        codec = self._schema.codec

        def check(array: Any) -> None:
            if _array_type(copy := codec.loads(codec.dumps(array))) != _array_type(array):
                lost = f"{_array_type(array)} would come back as {_array_type(copy)}"
                raise TypeError(f"a {type(array).__name__} needs a converter that brings back its type: {lost}")

        if arrays := {kind: form._replace(check=check) for kind, form in codec.forms.items() if _is_array(kind)}:
            self.stored.digests(arrays)


def _is_array(kind: type) -> bool:
    return hasattr(kind, "__array__") and not hasattr(kind, "__del__")


def _array_type(array: Any) -> dict[str, object]:
    if hasattr(type(array), "dtype"):
        return {"dtype": str(array.dtype), "shape": getattr(array, "shape", None)}
    return {"dtypes": [str(each) for each in getattr(array, "dtypes", ())]}


@contextmanager
def as_call(now: datetime, *, seed: int = 0) -> Iterator[None]:
    """Let the methods of a plain instance use `epaxos.now`, `epaxos.random` and `epaxos.uuid` in a block.

    The time is `now`, and the random values are a function of `now` and `seed`.
    """
    time_ms = round(now.timestamp() * 1000)
    header = Header(time_ms, Random(f"{time_ms} {seed}").randbytes(SEED_BYTES), (), is_legacy=False)
    token = RUNNING.set(Decided(header, KeyClock(), writes=False))
    try:
        yield
    finally:
        RUNNING.reset(token)


def check_replicated[T: Replicated](
    cls: Callable[[], T],
    calls: Callable[[T, Random], object],
    *,
    seed: int = 0,
    count: int = COUNT,
    invariant: Callable[[T], object] | None = None,
) -> MachineReport:
    """Try a replicated class: determinism, snapshots, the order of dicts and sets, and the keys of its methods.

    `calls(handle, rng)` calls one or more methods of `handle`, with arguments that it draws from `rng`. Each returns
    its result, or None if it raises. `invariant` gets the object after each call. Raises MachineFault.
    """
    schema = schema_of(cls)
    recorded = record(cls, calls, seed, count)
    shown = {each.command[:SHOWN_BYTES]: each.text for each in recorded}

    def readable(found: re.Match[str]) -> str:
        data = ast.literal_eval(found[1])
        with suppress(Exception):  # a reply may be cut short, or an exception
            return shown.get(data) or repr(schema.codec.loads(data)[0])
        return found[0]

    every_key = {b"", *(key for each in recorded for key in each.keys)}
    commands = ((data, (), keys) if writes else (data, keys or every_key, ()) for data, keys, writes, *_ in recorded)
    make: Make = functools.wraps(cls, updated=())(lambda: _Checked(cls))  # other processes find it by that name
    check = None if invariant is None else lambda machine: invariant(machine.state)
    taken = host_values(functools.partial(_run, make, [each.command for each in recorded]))
    for each in taken:
        if each.replacement == NOW and each.module == schema.cls.__module__:
            raise MachineFault("determinism", str(each))
    try:
        report = check_machine(make, lambda _: next(commands), seed=seed, count=count, invariant=check)
        for end in sorted({1 + (count - 1) * step**2 // _PREFIXES**2 for step in range(1, _PREFIXES + 1)}):
            _check_order(make, [each for each in recorded[:end] if each.writes], recorded)
    except MachineFault as fault:
        causes = [cause for words, cause in _CAUSES.items() if words in fault.text]
        if fault.check == "determinism" and taken:
            causes = [str(each) for each in taken]
        raise MachineFault(fault.check, "\n".join([_BYTES.sub(readable, fault.text), *causes])) from None
    return report


def _check_order(make: Make, writes: list[Recorded], recorded: list[Recorded]) -> None:
    """Run writes in two orders that replicas may have, and then all reads. Reads do not constrain that order."""
    one, other = make(), make()
    reads = [each for each in recorded if not each.writes]
    replies = {each.command: apply(one, each.command) for each in (*writes, *reads)}
    how = "if calls without a common key ran in another order before"
    for call in (*reversed_order(writes), *reads):
        if (reply := apply(other, call.command)) != (expected := replies[call.command]):
            raise MachineFault("order", f"{call.text} is answered {expected!r}, and {reply!r} {how}")
    if save(one) != save(other):
        raise MachineFault("order", f"the state after {len(writes)} writes is another one {how}")


def _run(make: Make, commands: list[bytes]) -> None:
    with suppress(MachineFault):  # the checks report it
        machine = make()
        for command in commands:
            apply(machine, command)
