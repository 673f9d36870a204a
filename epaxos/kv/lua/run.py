"""What a running script may still use, and the exceptions that end it.

A step is about the work of one operation in the source. Everything that takes time is counted in steps, and everything
that takes memory in bytes: strings when they are made, tables when they grow in one go. What is counted depends on the
script and its data alone, so a script ends at the same point everywhere. These numbers are no settings for that reason.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from epaxos.kv.lua.numbers import show

Value = Any
"""A value of Lua: None, bool, float, bytes, `Table`, a function or `Userdata`."""

STEPS: Final = 3_000_000
"""The steps of a script. They take 0.3 s to 2 s."""
BYTES: Final = 1 << 27
"""The bytes that a script makes in all, whether it still needs them or not."""
FRAMES: Final = 16_000
"""The depth of calls, in frames of Python at most. A simple function takes about sixteen."""

_FRAMES_IN_ALL: Final = 20_000
"""Python's own limit while scripts run, with room for the callers and for what is not counted."""

BYTES_A_STEP: Final = 64
"""A string operation takes a step for so many bytes."""
COMPARED_A_STEP: Final = 2048
"""Strings are compared much faster than they are made."""
ENTRY_BYTES: Final = 64
"""What an entry of a table counts."""


class Exhausted(Exception):
    """The script has reached a limit. No `pcall` catches it."""


class LuaError(Exception):
    """An error that a script may catch."""

    def __init__(self, value: Value, level: int = 1, line: int = 0) -> None:
        """`level` says how many calls further out the position is put in front of the message. 0: nowhere."""
        super().__init__(value)
        self.value = value
        self.level = level
        self.line = line
        """The line in which it was raised, or 0 if that is not known yet."""

    def pass_call(self, line: int) -> None:
        """Take note that the error leaves a function that was called in this line."""
        self.line = self.line or line
        if self.level:
            self.level -= 1
            if not self.level and type(self.value) in (bytes, float):
                text = self.value if type(self.value) is bytes else show(self.value)
                self.value = b"user_script:%d: %b" % (line, text)


class OperationError(LuaError):
    """An operation on values failed. As in Lua, the message has a place only if the script did it itself."""


class Run:
    """One run of a script."""

    __slots__ = ("bytes", "depth", "globals", "host", "random", "steps")

    def __init__(self, globals_: dict[bytes, Value], host: Any = None) -> None:
        """`globals_` are global variables of this run alone. `host` is for functions of the embedding program."""
        self.globals = globals_
        self.host = host
        self.steps = STEPS
        self.bytes = BYTES
        self.depth = FRAMES
        self.random = 0x330E
        """The state of `math.random`."""

    def work(self, steps: int) -> None:
        """Count steps. Raises Exhausted."""
        self.steps -= steps
        if self.steps < 0:
            raise Exhausted("it takes too many steps")

    def compare(self, value: Value) -> None:
        """Count the comparison with a string, which takes time if it is long. Raises Exhausted."""
        if type(value) is bytes and len(value) >= COMPARED_A_STEP:
            self.work(len(value) // COMPARED_A_STEP)

    def make(self, size: int) -> None:
        """Count the bytes of a new string, before or after it is made. Raises Exhausted."""
        self.bytes -= size
        if self.bytes < 0:
            raise Exhausted("it takes too much memory")
        if size > BYTES_A_STEP:
            self.work(size // BYTES_A_STEP)

    def enter(self, frames: int) -> None:
        """Count the depth of a call. `leave` undoes it."""
        self.depth -= frames
        if self.depth < 0:
            raise Exhausted("its calls are nested too deeply")


@contextmanager
def frames() -> Iterator[None]:
    """Keep Python's recursion limit above what scripts may use. Nothing but Python frames is nested deeply."""
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(max(before, _FRAMES_IN_ALL))
    try:
        yield
    finally:
        sys.setrecursionlimit(before)
