"""The functions of `Replica.read`, while their reads are under way.

A function cannot travel in a batch. So its read is a query with a token, which the machine does not see. When that
query executes, `HostedMachine` calls the function in its place. Other replicas and replays skip the query, as they skip
every query whose client is elsewhere. So a token need only be unique among the reads of one running replica.
"""

import decimal
from collections.abc import Callable, Iterable
from contextvars import copy_context
from functools import partial
from types import AsyncGeneratorType, CoroutineType, FunctionType, GeneratorType
from typing import Any, Final

from epaxos.machines.copying import detached
from epaxos.machines.interface import LostTransaction, StateMachine

MUST_RETURN: Final = (
    "the function of a read must return its result at once. A coroutine or a generator would run later, among other "
    "commands"
)
_LAZY: Final = frozenset({CoroutineType, GeneratorType, AsyncGeneratorType})


def name_of(function: Callable[..., object]) -> str:
    """Return a function's name and, for a lambda, its line. The arguments of a `partial` may be private data."""
    while isinstance(function, partial):
        function = function.func
    name: str = getattr(function, "__qualname__", type(function).__qualname__)
    if isinstance(function, FunctionType) and name.endswith("<lambda>"):
        return f"<lambda> at {function.__code__.co_filename}:{function.__code__.co_firstlineno}"
    return name


class FunctionRead[T]:
    """One call of `Replica.read` with a function, and the function's outcome."""

    __slots__ = ("_callers", "_error", "_function", "_value", "has_run", "keys")

    def __init__(self, function: Callable[[Any], T], keys: Iterable[bytes]) -> None:
        """Call this in the caller's thread: it takes the caller's context variables, and runs a generator of keys."""
        self._function = function
        self._callers = copy_context()
        self.keys = keys if isinstance(keys, (list, tuple, bytes, str)) else tuple(keys)
        self.has_run = False
        self._error: BaseException | None = None

    def __str__(self) -> str:
        return f"the read {name_of(self._function)}"

    def run(self, machine: StateMachine, guarded: Callable[[Callable[[], T]], T] | None) -> None:
        """Call the function, through the guard of the machine's database if it has one. Raises LostTransaction."""
        inside = copy_context().run
        try:
            if guarded is None:
                self._value = inside(self._call, machine)
            else:
                self._value = guarded(lambda: inside(self._call, machine))
        except LostTransaction:
            raise
        except BaseException as error:  # noqa: BLE001  # the caller gets even SystemExit, and the replica goes on
            self._error = error
        self.has_run = True

    def _call(self, machine: StateMachine) -> T:
        """Lay the caller's variables over a copy of the replica's, and call the function.

        Both copies are shallow, and `decimal` changes its settings in place. So the function gets its own copy of the
        machine's settings. It computes as `apply` does, and `apply` and the caller keep their own precision.
        """
        numbers = decimal.getcontext().copy()
        for variable, value in self._callers.items():
            variable.set(value)
        decimal.setcontext(numbers)
        return detached(self._function(machine))

    def result(self) -> T:
        """Return the function's value, or raise its exception."""
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # its traceback holds this object, and the machine
        if type(self._value) in _LAZY:
            if isinstance(self._value, CoroutineType):
                self._value.close()  # or Python warns that it was never awaited
            raise TypeError(MUST_RETURN)
        return self._value
