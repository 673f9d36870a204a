"""Deprecated names of `Replica`, which earlier releases had for their own Redis server. The manual never showed them.

Each still works, with a DeprecationWarning. `Forwards` hides them from `dir`, editors and type checkers.
"""

from __future__ import annotations

import warnings
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import trio

from epaxos.command import Command
from epaxos.engine.submission import Waiter
from epaxos.net.endpoint import Endpoint
from epaxos.sessions.stamps import SessionId
from epaxos.shell.dispatcher import Dispatcher


class Forwards:
    """The base class of `Replica`. An attribute that `Replica` lacks is looked up in `Deprecated`."""

    dispatcher: Dispatcher

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            if name.startswith("_") or name not in vars(Deprecated):
                return object.__getattribute__(self, name)  # raises the usual error
            return vars(Deprecated)[name].__get__(Deprecated(self.dispatcher))


class Deprecated:
    """The deprecated part of `Replica`. Each method has the arguments of release 0.2.0."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher

    def _deprecated(self, name: str, stacklevel: int = 3) -> Dispatcher:
        """Warn at the caller's line, and return the dispatcher.

        A property passes a `stacklevel` of 4, since it runs inside `__getattr__`.
        """
        text = f"Replica.{name} is deprecated: use `propose`, `read` or `session`, or a Redis client"
        warnings.warn(text, DeprecationWarning, stacklevel=stacklevel)
        return self._dispatcher

    @property
    def secret(self) -> bytes:
        """See `Dispatcher.secret`."""
        return self._deprecated("secret", 4).secret

    @property
    def channels(self) -> Any:
        """The subscribers at this replica, or None for a machine without any."""
        return getattr(self._deprecated("channels", 4).driver.machine, "channels", None)

    @property
    def news(self) -> Any:
        """The clients that wait for a change of a key, or None for a machine without any."""
        return getattr(self._deprecated("news", 4).driver.machine, "notifications", None)

    def new_stream(self) -> int:
        """See `Dispatcher.new_connection_id`."""
        return self._deprecated("new_stream").new_connection_id()

    def new_session(self) -> SessionId:
        """See `Dispatcher.new_session`."""
        return self._deprecated("new_session").new_session()

    def now_us(self) -> int:
        """See `Dispatcher.now_us`."""
        return self._deprecated("now_us").now_us()

    def submit(self, waiter: Waiter, stream: int, run: bytes, count: int, deadline_us: int) -> None:
        """See `Dispatcher.submit`."""
        self._deprecated("submit").submit(waiter, stream, run, count, deadline_us)

    def pool(self, waiter: Waiter, run: bytes = b"", *, packed: bytes = b"") -> int:
        """See `Dispatcher.coalesce`. Release 0.3.0 calls the command `packed`."""
        return self._deprecated("pool").coalesce(waiter, run or packed)

    def read_here(
        self,
        waiter: Waiter,
        stream: int,
        run: bytes,
        count: int,
        deadline_us: int,
        aged: Callable[[int | None], None] = lambda age_ms: None,
    ) -> None:
        """See `Dispatcher.read_here`."""
        self._deprecated("read_here").read_here(waiter, stream, run, count, deadline_us, aged)

    def cancel(self, waiter: Waiter) -> None:
        """See `Dispatcher.cancel`."""
        self._deprecated("cancel").cancel(waiter)

    async def carry(self, stream: trio.abc.Stream, endpoint: Endpoint, rest: bytes = b"") -> str:
        """See `Dispatcher.carry`."""
        return await self._deprecated("carry").carry(stream, endpoint, rest)

    async def ask(self, command: Command) -> bytes:
        """See `Dispatcher.ask`."""
        return await self._deprecated("ask").ask(command)

    async def ask_run(self, run: bytes, *, stale: bool = False) -> bytes:
        """See `Dispatcher.ask_packed`."""
        return await self._deprecated("ask_run").ask_packed(run, stale=stale)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Do nothing: a replica runs from the moment at which a program gets it."""
        self._deprecated("running")
        yield
