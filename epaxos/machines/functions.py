"""The functions of `Replica.read`, while their reads are under way.

A function cannot travel in a batch. So its read is a query with a token, which the machine does not see. When that
query executes, `OpaqueMachine` calls the function in its place. Other replicas and replays skip the query, as they skip
every query whose client is elsewhere. So a token need only be unique among the reads of one running replica.
"""

from __future__ import annotations

from collections.abc import Callable
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final, Generic, TypeVar

from epaxos.machines.interface import LostTransaction, StateMachine

T = TypeVar("T")

_MUST_RETURN: Final = (
    "the function of a read must return its result at once. A coroutine or a generator would run later, among other "
    "commands"
)
_LAZY: Final = frozenset({CoroutineType, GeneratorType, AsyncGeneratorType})


class FunctionRead(Generic[T]):
    """One call of `Replica.read` with a function, and the function's outcome."""

    __slots__ = ("_error", "_function", "_value", "has_run")

    def __init__(self, function: Callable[[Any], T]) -> None:
        self._function = function
        self.has_run = False
        self._error: BaseException | None = None

    def run(self, machine: StateMachine, guarded: Callable[[Callable[[], T]], T] | None) -> None:
        """Call the function, through the guard of the machine's database if it has one. Raises LostTransaction."""
        try:
            self._value = self._function(machine) if guarded is None else guarded(lambda: self._function(machine))
        except LostTransaction:
            raise
        except BaseException as error:  # noqa: BLE001  # the caller gets even SystemExit, and the replica goes on
            self._error = error
        self.has_run = True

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
            raise TypeError(_MUST_RETURN)
        return self._value
