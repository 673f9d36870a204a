"""Submits the reads whose query is a function. `machines/read_functions.py` says how the function is run."""

from collections.abc import Awaitable
from functools import partial
from typing import Final

from epaxos.errors import Rejected, Unknown
from epaxos.machines.interface import PlainLog
from epaxos.machines.opaque import function_query
from epaxos.machines.read_functions import FunctionRead
from epaxos.node.calls.dispatcher import Dispatcher
from epaxos.node.calls.retries import Retries, check_seconds
from epaxos.node.driver import Driver

_PLAIN_LOG: Final = "a plain log has no state machine for the function to read. Use `log(key=…, follow=False)`"
_INCLUDED: Final = (
    "only a state machine of your own can be read with a function. Read the store, a replicated object or SQLite "
    "through its own client or handle"
)


class FunctionReads:
    """Runs the function reads of one replica handle, across the incarnations of its replica."""

    def __init__(self, dispatcher: Dispatcher, retries: Retries) -> None:
        self._dispatcher = dispatcher
        self._retries = retries
        hosted = dispatcher.driver.hosted
        self._waiting = {} if hosted is None else hosted.functions
        """The reads that are under way, each under the payload of its query."""
        self._obstacle = ""
        """Why this replica's machine cannot be read with a function, or an empty text."""
        if hosted is None or not hosted.is_own:
            self._obstacle = _PLAIN_LOG if isinstance(dispatcher.driver.machine, PlainLog) else _INCLUDED

    def attach(self, driver: Driver) -> None:
        """Share the waiting reads with a new incarnation, which takes over the reads that were not yet proposed."""
        if driver.hosted is not None:
            driver.hosted.functions = self._waiting

    def make[T](self, read: FunctionRead[T], stale: bool, retry_s: float | None) -> Awaitable[FunctionRead[T]]:
        """Wait until the function has run. An exception from it is stored in the result, and causes no retry."""
        if self._obstacle:
            driver = self._dispatcher.attached
            if driver is not None and driver.missing_machine:
                raise Rejected("closed", driver.missing_machine)
            raise TypeError(self._obstacle)
        if retry_s is None:
            return self._attempt(read, stale)
        check_seconds("retry_s", retry_s)
        return self._retries.read(partial(self._attempt, read, stale), retry_s)

    async def _attempt[T](self, read: FunctionRead[T], stale: bool) -> FunctionRead[T]:
        """Submit the query once.

        The query holds a token that stands for the function. Each attempt has a new token, so a query that executes
        after its attempt has ended calls no function.
        """
        entries = function_query(self._dispatcher.new_connection_id(), read.keys)
        query = entries[0].payload
        self._waiting[query] = read
        try:
            await self._dispatcher.ask(entries, stale=stale)
        except Rejected, Unknown:
            if not read.has_run:  # the query may execute between its deadline and this task's next step
                raise
        finally:
            self._waiting.pop(query, None)
        assert read.has_run, "the query was answered without its function"
        return read
