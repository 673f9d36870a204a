"""The guard of transactions for a `DurableStateMachine` on SQLAlchemy or PyMySQL.

As in `guard.py`, the loss of acknowledged commands must stop the replica before a position is stored. This guard
listens to the machine's statements, commits, rollbacks and reconnects. So it misses a write inside a
procedure, and a deadlock or a failed COMMIT whose error the machine ignores.

On PostgreSQL a failed statement aborts the transaction, so each SELECT of a query gets a savepoint. One around the
whole query would lose writes: a session may flush the objects of earlier commands within the query.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

from epaxos.machines.guards.connections import OwnConnections
from epaxos.machines.guards.postgres import connection_types, is_aborted
from epaxos.machines.interface import DurableStateMachine, LostTransaction

_READ: Final = re.compile(r"[\s(]*(SELECT|WITH)\b", re.IGNORECASE)
_WRITE: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|REPLACE|MERGE)\b", re.IGNORECASE)
_ROLLBACK: Final = re.compile(r"\s*ROLLBACK\b(?!.*\bTO\b)", re.IGNORECASE | re.DOTALL)
_COMMIT: Final = re.compile(r"\s*COMMIT\b", re.IGNORECASE)
_Listener = Callable[..., object]


def driver_types() -> tuple[type, ...]:
    """Return the classes to watch, of the libraries that the program has imported."""
    names = [("pymysql.connections", "Connection")]
    if not getattr(sys.modules.get("sqlalchemy"), "__version__", "").startswith("1."):  # it has another interface
        names += (
            ("sqlalchemy.orm", "Session"),
            ("sqlalchemy.orm", "scoped_session"),
            ("sqlalchemy.engine", "Connection"),
        )
    return tuple(kind for module, name in names if (kind := getattr(sys.modules.get(module), name, None)))


class DriverGuard:
    """Watches the connections that `guarded_connections` names, or else the attributes that `commit` mentions."""

    def __init__(self, machine: DurableStateMachine, warn: Callable[[str, str], object]) -> None:
        self._machine = machine
        self._warn = warn
        self._watches: dict[Any, _Watch] = {}
        self._connections = OwnConnections(machine)

    @property
    def is_watching(self) -> bool:
        """True if the last check has found a connection."""
        return bool(self._watches)

    @contextmanager
    def running(self, method: str) -> Iterator[None]:
        """Guard an "apply", "query", "load" or "commit". Raises LostTransaction in the place of any other outcome."""
        self.check()
        watches = list(self._watches.values())
        for watch in watches:
            watch.begin(method)
        try:
            yield
            for watch in watches:
                watch.accept()
        finally:
            for watch in watches:
                watch.end()
            self.check()
        if method in ("apply", "load") and any(watch not in watches for watch in self._watches.values()):
            self._warn(
                "transaction_unguarded",
                f"{type(self._machine).__name__}.{method} has opened a connection or session, so a rollback may lose "
                "its writes unnoticed. Have `guarded_connections` open it if there is none, and return it",
            )

    def check(self) -> None:
        """Watch any new connection. Raises LostTransaction if an old connection has lost commands."""
        found = dict.fromkeys(db for db in map(_unscoped, self._connections.find(driver_types())) if db is not None)
        for db, watch in self._watches.items():
            if watch.is_lost or (watch.has_accepted and db not in found):
                raise watch.error()
            if db not in found:
                watch.listeners.close()
        self._watches = {db: self._watches.get(db) or _Watch(db, type(self._machine).__name__) for db in found}


class _Watch:
    """Tracks the uncommitted writes of one connection or session."""

    def __init__(self, db: Any, machine_name: str) -> None:
        self._db = db
        self._machine_name = machine_name
        self.method = ""
        """The method of the machine that is running."""
        self._has_written = False
        """True if the running method has uncommitted writes."""
        self.has_accepted = False
        """True if an earlier command or snapshot has uncommitted writes."""
        self.is_lost = False
        self._in_savepoint: Any = None
        """The connection of psycopg on which a SELECT of a query is running, or has failed."""
        self.listeners = ExitStack()
        """Removes the listeners, which would otherwise pile up on a connection that the machine uses again."""
        if hasattr(db, "ping"):
            self._listen_to_pymysql(db)
        elif hasattr(db, "identity_map"):
            self._subscribe(db, "after_begin", lambda *args: self._listen(args[-1]))
            if hasattr(db.bind, "pool"):  # bound to a connection, a session may roll back only a savepoint
                self._subscribe(db, "after_soft_rollback", self._on_session_rollback)
            if db.in_transaction() and db.is_active and db.bind is not None:
                self._listen(db.connection())
        else:
            self._listen(db)

    def begin(self, method: str) -> None:
        """Note the start of a method. `load` replaces the earlier writes, so it may roll those back."""
        self.method, self._has_written = method, False
        self.has_accepted &= method != "load"

    def accept(self) -> None:
        """Note that the method has returned. Objects that a session has yet to flush count as writes."""
        if self.method == "query":  # a query may fill a temporary table
            return
        db = self._db
        is_unflushed = hasattr(db, "identity_map") and (db.new or db.deleted or any(map(db.is_modified, db.dirty)))
        self.has_accepted = self.method != "commit" and bool(self.has_accepted or self._has_written or is_unflushed)

    def end(self) -> None:
        """Note that the method has returned or raised. Undo a SELECT that has aborted the transaction."""
        db, self._in_savepoint, self.method = self._in_savepoint, None, ""
        if db is not None and is_aborted(db):
            _attempt(db, "ROLLBACK TO epaxos_select; RELEASE epaxos_select")

    def error(self) -> LostTransaction:
        """Return the error that stops the replica."""
        return LostTransaction(
            f"{self._machine_name} has rolled back the transaction or reconnected, and so lost uncommitted commands. "
            "Undo one command with a savepoint, such as `begin_nested`. Then restart: the log has all commands"
        )

    def _subscribe(self, target: Any, name: str, listener: _Listener) -> None:
        event = sys.modules["sqlalchemy.event"]
        event.listen(target, name, listener)
        if target in (self._db, getattr(self._db, "bind", None)):  # any other target ends with its transaction
            self.listeners.callback(event.remove, target, name, listener)

    def _listen(self, connection: Any) -> None:
        if self._on_commit not in list(connection.dispatch.commit):  # a session may be bound to one connection
            self._subscribe(connection, "commit", self._on_commit)
            self._subscribe(connection, "rollback", self._on_rollback)
            self._subscribe(connection, "before_cursor_execute", self._before_execute)
            self._subscribe(connection, "after_cursor_execute", self._on_execute)
        is_mysql = connection.dialect.name in ("mysql", "mariadb") and not (connection.closed or connection.invalidated)
        if is_mysql and __name__ not in connection.info:  # `info` lasts as long as the driver's connection
            connection.info[__name__] = True
            _lift_wait_timeout(connection.connection.dbapi_connection)

    def _listen_to_pymysql(self, db: Any) -> None:
        _lift_wait_timeout(db)
        self._wrap("query", after=self._on_query)
        self._wrap("commit", after=self._on_commit)
        self._wrap("begin", after=self._on_commit)  # in MySQL, BEGIN commits the open transaction
        self._wrap("rollback", before=self._on_rollback)
        self._wrap("connect", before=self._on_reconnect)

    def _wrap(self, name: str, before: _Listener = lambda: None, after: _Listener = lambda *_: None) -> None:
        """Call listeners around a method of the connection. PyMySQL has no events."""
        method = getattr(self._db, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            self._before_statement()
            before()
            result = method(*args, **kwargs)
            after(result, *args)
            return result

        setattr(self._db, name, call)
        self.listeners.callback(setattr, self._db, name, method)

    def _before_statement(self, *_: Any) -> None:
        if self.is_lost and self.method == "commit":
            raise self.error()

    def _on_query(self, count: int, sql: str | bytes = "", *_: Any) -> None:
        text = sql if isinstance(sql, str) else sql[:100].decode("latin-1")
        self._on_statement(self._db, text, count, bool(self._db._result.description))

    def _before_execute(self, connection: Any, _cursor: Any, sql: str, *_: Any) -> None:
        self._before_statement()
        db = connection.connection.dbapi_connection
        is_postgres = isinstance(db, connection_types())
        if self.method == "query" and is_postgres and _READ.match(sql) and not db.autocommit:
            self._in_savepoint = db
            _attempt(db, "SAVEPOINT epaxos_select")

    def _on_execute(self, connection: Any, cursor: Any, sql: str, *_: Any) -> None:
        db = connection.connection.dbapi_connection
        if db is self._in_savepoint and _READ.match(sql):
            _attempt(db, "RELEASE epaxos_select")
        self._in_savepoint = None
        self._on_statement(db, sql, cursor.rowcount, bool(cursor.description))

    def _on_statement(self, db: Any, sql: str, count: int, has_rows: bool) -> None:
        if _ROLLBACK.match(sql):
            self._on_rollback()
        elif _COMMIT.match(sql) or not _is_in_transaction(db, has_rows):  # as after DDL in MySQL, or with MyISAM
            if not has_rows:  # a SELECT commits nothing
                self._on_commit()
        elif _WRITE.match(sql) and (count or has_rows):  # SQLite counts the rows of RETURNING once they are fetched
            self._has_written = True

    def _on_commit(self, *_: Any) -> None:
        self._has_written = self.has_accepted = False
        self._in_savepoint = None

    def _on_rollback(self, *_: Any) -> None:
        self.is_lost |= self.has_accepted
        self._has_written = False
        self._in_savepoint = None  # the connection may go back to its pool

    def _on_session_rollback(self, _session: Any, transaction: Any) -> None:
        if transaction.parent is None:  # it drops unflushed objects, even if the session has no connection yet
            self._on_rollback()

    def _on_reconnect(self, *_: Any) -> None:
        self.is_lost |= self.has_accepted or (self._has_written and self.method in ("apply", "load"))


def _unscoped(db: Any) -> Any:
    """Return this thread's session of a `scoped_session`, or None. Return any other connection as it is.

    Creating the session here would break a machine that creates it with arguments.
    """
    if not issubclass(type(db), getattr(sys.modules.get("sqlalchemy.orm"), "scoped_session", ())):
        return db
    return db() if not hasattr(db.registry, "scopefunc") and db.registry.has() else None


def _lift_wait_timeout(db: Any) -> None:
    """Keep MySQL from closing the connection after eight idle hours: the next write would stop every replica."""
    _attempt(db, "SET SESSION wait_timeout = 31536000")  # the maximum, a year


def _attempt(db: Any, sql: str) -> None:
    with suppress(Exception), db.cursor() as cursor:  # a broken connection fails the machine's next statement too
        cursor.execute(sql)


def _is_in_transaction(db: Any, has_rows: bool) -> bool:
    """Return True if the statement that a driver's connection has just run may have left a transaction open."""
    if isinstance(is_open := getattr(db, "in_transaction", None), bool):
        return is_open
    if not hasattr(db, "get_autocommit"):
        return getattr(db, "autocommit", None) is not True
    status = getattr(db, "server_status", None)  # PyMySQL updates it only after a statement without rows
    return bool((status or 0) & 1) or ((has_rows or status is None) and not db.get_autocommit())
