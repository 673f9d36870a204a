"""Ensures that a replica's process ends, and names the cause, even if the disk hangs or memory is exhausted.

Only the command `epaxos replica` uses the watchdog, because it may end the whole process.
"""

import mmap
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from epaxos.errors import OUT_OF_MEMORY, EpaxosError, MachineError
from epaxos.runtime import threads

SHUTDOWN_S: Final = 30.0
"""How long a shutdown may take. Cutting it short is as safe as `kill -9`."""
LAST_WORDS_S: Final = 1.0
"""How long the thread that writes stderr may take for the last message, before the process exits."""
RESERVE_BYTES: Final = 4 << 20
"""The size of a memory reserve that is released when a shutdown begins, so that the shutdown can allocate."""


class Watchdog:
    """Ends the process if a shutdown hangs.

    Its thread starts with the replica, since at the shutdown there may be no memory left to start one.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._is_armed = False
        self._reserve = mmap.mmap(-1, RESERVE_BYTES, access=mmap.ACCESS_COPY)
        self._owner = threading.get_ident()

    def arm(self) -> None:
        """Begin the countdown of `SHUTDOWN_S` for a shutdown, and release the memory reserve."""
        self._reserve.close()
        self._set(True)

    def disarm(self) -> None:
        """Stop the countdown because the shutdown is over and the process goes on. Allocate the reserve again."""
        self._set(False)
        self._reserve = mmap.mmap(-1, RESERVE_BYTES, access=mmap.ACCESS_COPY)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Run the replica in this block. If it fails for lack of memory or threads, the error says so."""
        try:
            threads.start("watchdog", self._watch)
            yield
        except BaseException as error:
            self._reserve.close()
            if any(isinstance(each, MemoryError) for each in _causes(error)):
                raise MachineError(OUT_OF_MEMORY) from None
            if any(map(threads.is_refusal, _causes(error))) and not isinstance(error, EpaxosError):
                raise MachineError("the process can start no thread: raise its limit on tasks or memory") from None
            raise
        finally:
            self._set(False)

    def _set(self, is_armed: bool) -> None:
        with self._changed:
            self._is_armed = is_armed
            self._changed.notify()

    def _watch(self) -> None:
        with self._changed:
            while self._changed.wait_for(lambda: self._is_armed):
                if not self._changed.wait_for(lambda: not self._is_armed, SHUTDOWN_S):
                    break
        try:
            sys.stderr.write(f"epaxos: {self._diagnosis()}\n")
            time.sleep(LAST_WORDS_S)
        finally:
            os._exit(1)

    def _diagnosis(self) -> str:
        causes = list(_causes(sys._current_exceptions().get(self._owner)))
        if any(isinstance(each, MemoryError) for each in causes):
            return OUT_OF_MEMORY
        hung = f"the shutdown took more than {SHUTDOWN_S:g} s: check whether the disk hangs"
        return next((f"{each}; then {hung}" for each in causes if isinstance(each, EpaxosError)), hung)


def _causes(error: object) -> Iterator[BaseException]:
    """Yield an error, its causes and contexts, and the members of exception groups among them, each once."""
    left = [error]
    seen = set()
    while left:
        each = left.pop()
        if isinstance(each, BaseException) and id(each) not in seen:
            seen.add(id(each))
            yield each
            left += (each.__cause__, each.__context__, *getattr(each, "exceptions", ()))
