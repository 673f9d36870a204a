"""`sql`: the handle through which a program uses a replicated SQLite. `connect` gives the same one to a worker."""

from __future__ import annotations

import operator
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from functools import partial, wraps
from typing import Any, Protocol as Interface, cast, overload

import cbor2

from epaxos.embedding.foreign import SyncReplica
from epaxos.embedding.object_port import SQL
from epaxos.errors import Refused
from epaxos.replica import Replica
from epaxos.shell.retries import check_seconds
from epaxos.shell.waiting import Wait, first_true, waitable
from epaxos.sqlite.caller import CALLERS, Kind, LocalLine
from epaxos.sqlite.commands import Arguments, Rows, Statement, call_of, run_call_of

Run = Callable[..., Any]
"""`run(work, *args)` awaits `work(line, *args)` in the thread of the line. It blocks, or returns an awaitable."""


class Line(Interface):
    """The way from a handle to the replicas."""

    async def invoke(self, call: bytes, signature: bytes, kind: Kind) -> bytes:
        """Return the reply to a call, which takes effect once. Raises Rejected or Unknown."""

    def waiting(self) -> AbstractAsyncContextManager[Wait]:
        """See `Waiting`."""


class _Handle:
    query: Callable[..., Any]

    def __init__(self, run: Run) -> None:
        self._run = run
        self.query = waitable(wraps(self.query)(partial(self.query)), self._until)

    def _until(self, timeout_s: float, args: Any, kwargs: Any) -> Any:
        return self._run(_until, timeout_s, *_query(*args, **kwargs))


class SqlHandle(_Handle):
    """A replicated SQLite database. Its methods block, and may be called from many threads.

    Each call is one transaction, and takes effect once. It raises Refused if SQLite fails it, and has changed nothing
    then. It is retried for the handle's `timeout_s`, and then raises Rejected if it had no effect, or Unknown.
    """

    def execute(self, sql: str, arguments: Arguments = ()) -> Rows:
        """Run one statement at every replica. `arguments` is a list for `?`, or a dict for `:name`."""
        return cast(Rows, self._run(_rows, call_of([(sql, arguments)]), "write"))

    def transaction(self, statements: Iterable[Statement]) -> list[Rows]:
        """Run all of these statements or none. Each is SQL, or a pair of SQL and its arguments."""
        return list(map(Rows.of, self._run(_results, call_of(statements), "write")))

    def query(self, sql: str, arguments: Arguments = (), *, stale: bool = False) -> Rows:
        """Run a SELECT at one replica. It sees every answered write. With `stale` it may not, and needs no quorum."""
        return cast(Rows, self._run(_rows, *_query(sql, arguments, stale=stale)))

    def run(self, command: object) -> Any:
        """Have `SqliteMachine.run` of the replicas' subclass called with plain data, and return its result."""
        return self._run(_results, run_call_of(command), "write")[0]


class AsyncSqlHandle(_Handle):
    """As `SqlHandle`, under asyncio or trio."""

    async def execute(self, sql: str, arguments: Arguments = ()) -> Rows:
        """As `SqlHandle.execute`."""
        return cast(Rows, await self._run(_rows, call_of([(sql, arguments)]), "write"))

    async def transaction(self, statements: Iterable[Statement]) -> list[Rows]:
        """As `SqlHandle.transaction`."""
        return list(map(Rows.of, await self._run(_results, call_of(statements), "write")))

    async def query(self, sql: str, arguments: Arguments = (), *, stale: bool = False) -> Rows:
        """As `SqlHandle.query`."""
        return cast(Rows, await self._run(_rows, *_query(sql, arguments, stale=stale)))

    async def run(self, command: object) -> Any:
        """As `SqlHandle.run`."""
        return (await self._run(_results, run_call_of(command), "write"))[0]


@overload
def sql(replica: SyncReplica, *, timeout_s: float = 30.0) -> SqlHandle: ...
@overload
def sql(replica: Replica, *, timeout_s: float = 30.0) -> AsyncSqlHandle: ...
def sql(replica: SyncReplica | Replica, *, timeout_s: float = 30.0) -> SqlHandle | AsyncSqlHandle:
    """Return the handle of a replica that runs a `SqliteMachine`. Its calls block or are awaited, as the replica's."""
    check_seconds("timeout_s", timeout_s)
    inner, run, blocks = replica, cast(Run, operator.call), False
    if isinstance(replica, SyncReplica):  # under asyncio too
        inner, run, blocks = replica._replica, replica._run, replica._run == replica._bridge.block
    if not isinstance(inner, Replica) or inner not in CALLERS:
        raise TypeError("expected the replica that the block of `open_replica` gets, running an epaxos.SqliteMachine")
    line = LocalLine(CALLERS[inner], timeout_s)
    return (SqlHandle if blocks else AsyncSqlHandle)(lambda work, *args: run(work, line, *args))


def _query(sql: str, arguments: Arguments = (), *, stale: bool = False) -> tuple[bytes, Kind]:
    return call_of([(sql, arguments)]), "stale" if stale else "read"


async def _results(line: Line, call: bytes, kind: Kind) -> Any:
    if isinstance(reply := cbor2.loads(await line.invoke(call, SQL, kind)), str):
        raise Refused(reply)
    return reply


async def _rows(line: Line, call: bytes, kind: Kind) -> Rows:
    return Rows.of((await _results(line, call, kind))[0])


async def _until(line: Line, timeout_s: float, call: bytes, kind: Kind) -> Rows:
    def read(stale: bool) -> Awaitable[Rows]:
        return _rows(line, call, "stale" if stale else kind)

    return await first_true(read, line.waiting, timeout_s)
