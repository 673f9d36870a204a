"""Finds where the methods of a replicated class take values from their host: clocks and random numbers.

`check_replicated` names them as the cause when two runs differ. A clock may also give both runs the same value, as
`date.today` does, so the class's own calls of a wall clock are a fault in any case.
"""

from __future__ import annotations

import gc
import random
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Final, NamedTuple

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
    """Call `run`, and return each place outside of the standard library and this package that took a host value."""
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
