"""One attempt for all tasks that need its result: a connection, or a session."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from copy import copy
from typing import Generic, TypeVar

import trio

from epaxos.errors import EpaxosError

T = TypeVar("T")


class Attempt(Generic[T]):
    """Calls `make` for one task at a time. Tasks that came before a call began share its failure.

    Otherwise the last of many tasks would wait until the calls of all others have failed, one after the other.
    """

    def __init__(self, make: Callable[[], Awaitable[T]]) -> None:
        self.lock = trio.Lock()
        """Held during a call."""
        self._make = make
        self._begun = 0
        self._failure: EpaxosError | None = None
        """The error of the last call, or None if it has not failed."""

    async def result(self) -> T:
        """Return what `make` returns. Raises its EpaxosError."""
        begun = self._begun
        async with self.lock:
            if self._failure is not None and self._begun > begun:
                raise copy(self._failure)
            self._begun += 1
            self._failure = None
            try:
                return await self._make()
            except EpaxosError as error:
                self._failure = copy(error)  # without the traceback, which refers to this object
                raise
