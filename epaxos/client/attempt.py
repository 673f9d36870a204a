"""A step that several tasks need, such as making a connection or opening a session."""

from collections.abc import Awaitable, Callable
from copy import copy

import trio

from epaxos.errors import EpaxosError, Rejected

Spawn = Callable[[Callable[[], Awaitable[None]]], object]
"""Runs a function in a new task."""


class Attempt[T]:
    """Calls `make` in a task of its own, one call at a time, and gives the result to all tasks that have waited.

    The call goes on when its callers are cancelled. Say that the nearest replica is frozen, so that connecting to the
    next one takes 1 s, and that each caller gives up after 0.5 s. If the call ended with its caller, the client would
    never connect.

    If a call fails, all tasks that were already waiting when it began get its error. Otherwise the last of many tasks
    would wait until the calls of all others have failed, one after the other.
    """

    def __init__(self, make: Callable[[], Awaitable[T]], spawn: Spawn) -> None:
        self.lock = trio.Lock()
        """The waiting tasks take this lock one by one, so that they continue in the order in which they came."""
        self._make = make
        self._spawn = spawn
        self._latest: _Run[T] | None = None

    async def result(self) -> T:
        """Return what `make` returns, or raise its error."""
        earlier = self._latest
        was_running = earlier is not None and not earlier.ended.is_set()
        async with self.lock:
            await self.wait_ended()
            run = self._latest
            if run is None or (run is earlier and (run.error is not None or not was_running)):
                # A caller can be cancelled while it takes the lock. Its call would then begin after `abort`, and stay.
                await trio.lowlevel.checkpoint_if_cancelled()
                run = _Run(self._make)
                self._spawn(run.run)
                self._latest = run
                await self.wait_ended()
            if run.error is not None:
                # Each task raises a copy. The stored error would otherwise get a traceback, and form a reference cycle.
                raise copy(run.error) if isinstance(run.error, EpaxosError) else run.error
            return run.value

    async def wait_ended(self) -> None:
        """Return when the latest call has ended."""
        if self._latest is not None and not self._latest.ended.is_set():
            await self._latest.ended.wait()

    async def abort(self) -> None:
        """Cancel the latest call, and wait for its end even if the caller is cancelled."""
        if self._latest is not None:
            self._latest.scope.cancel()
            with trio.CancelScope(shield=True):
                await self.wait_ended()


class _Run[T]:
    """One call of the function of an `Attempt`."""

    value: T

    def __init__(self, make: Callable[[], Awaitable[T]]) -> None:
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        self.error: Exception | None = Rejected("closed", "the client was left while it connected")
        """None once the call has returned. If the call is cancelled, the waiting tasks raise this initial error."""
        self._make = make

    async def run(self) -> None:
        try:
            with self.scope:
                self.value = await self._make()
                self.error = None
        except EpaxosError as error:
            self.error = copy(error)  # a copy has no traceback, which would form a reference cycle
        except Exception as error:  # noqa: BLE001  # the waiting tasks raise it
            self.error = error
        finally:
            self.ended.set()
