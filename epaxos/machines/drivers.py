"""The guard of transactions for a `DurableStateMachine` on SQLAlchemy or PyMySQL.

As in `guard.py`, the loss of acknowledged commands must stop the replica before a position is stored. This guard
listens to the machine's statements, commits, rollbacks and reconnects. So it misses a write inside a
procedure, and a deadlock or a failed COMMIT whose error the machine ignores.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from epaxos.machines.connections import mentioned_by_commit
from epaxos.machines.interface import DurableStateMachine, LostTransaction

_STATEMENT: Final = re.compile(r"\s*(?:(?P<write>INSERT|UPDATE|DELETE|REPLACE|MERGE)|COMMIT)\b", re.IGNORECASE)


def driver_types() -> tuple[type, ...]:
    """Return the classes to watch, of the libraries that the program has imported."""
    names = ("sqlalchemy.orm", "Session"), ("sqlalchemy.engine", "Connection"), ("pymysql.connections", "Connection")
    return tuple(kind for module, name in names if (kind := getattr(sys.modules.get(module), name, None)))


class DriverGuard:
    """Watches the connections that `guarded_connections` names, or else the attributes that `commit` mentions."""

    def __init__(self, machine: DurableStateMachine) -> None:
        self._machine = machine
        self._watches: dict[Any, _Watch] = {}
        self._is_mentioned: dict[str, bool] = {}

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
                watch.method = ""
            self.check()

    def check(self) -> None:
        """Watch any new connection. Raises LostTransaction if an old connection has lost commands."""
        found = self._find()
        for db, watch in self._watches.items():
            if watch.is_lost or (watch.has_accepted and db not in found):
                raise watch.error()
        self._watches = {db: self._watches.get(db) or _Watch(db, type(self._machine).__name__) for db in found}

    def _find(self) -> list[Any]:
        if not (kinds := driver_types()):
            return []
        if (named := self._machine.guarded_connections()) is not None:
            return [db for db in named if issubclass(type(db), kinds)]
        attributes = getattr(self._machine, "__dict__", {}).copy()
        found = {name: db for name, db in attributes.items() if issubclass(type(db), kinds)}
        for name in found.keys() - self._is_mentioned.keys():
            self._is_mentioned[name] = found[name] in mentioned_by_commit(self._machine, kinds)
        return [db for name, db in found.items() if self._is_mentioned[name]]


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
        if hasattr(db, "ping"):
            self._listen_to_pymysql(db)
        elif hasattr(db, "identity_map"):
            sys.modules["sqlalchemy.event"].listen(db, "after_begin", lambda *args: self._listen(args[-1]))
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

    def error(self) -> LostTransaction:
        """Return the error that stops the replica."""
        return LostTransaction(
            f"{self._machine_name} has rolled back the transaction or reconnected, and so lost uncommitted commands. "
            "Undo one command with a savepoint, such as `begin_nested`. Then restart: the log has all commands"
        )

    def _listen(self, connection: Any) -> None:
        event = sys.modules["sqlalchemy.event"]
        if not event.contains(connection, "commit", self._on_commit):  # a session may be bound to one connection
            event.listen(connection, "commit", self._on_commit)
            event.listen(connection, "rollback", self._on_rollback)
            event.listen(connection, "before_cursor_execute", self._on_execute)
        is_mysql = connection.dialect.name in ("mysql", "mariadb") and not (connection.closed or connection.invalidated)
        if is_mysql and __name__ not in connection.info:  # `info` lasts as long as the driver's connection
            connection.info[__name__] = True
            _lift_wait_timeout(connection.connection.dbapi_connection)

    def _listen_to_pymysql(self, db: Any) -> None:
        _lift_wait_timeout(db)
        _call_before(db, "query", lambda sql="", *_: self._on_statement(db, sql))
        _call_before(db, "commit", self._on_commit)
        _call_before(db, "begin", self._on_commit)  # in MySQL, BEGIN commits the open transaction
        _call_before(db, "rollback", self._on_rollback)
        _call_before(db, "connect", self._on_reconnect)

    def _on_execute(self, connection: Any, _cursor: Any, sql: str, *_: Any) -> None:
        self._on_statement(connection.connection.dbapi_connection, sql)

    def _on_statement(self, db: Any, sql: str | bytes) -> None:
        if self.is_lost and self.method == "commit":
            raise self.error()
        if not (found := _STATEMENT.match(sql if isinstance(sql, str) else sql[:100].decode("latin-1"))):
            return
        if not found["write"]:
            self._on_commit()
        elif not (db.get_autocommit() if hasattr(db, "get_autocommit") else getattr(db, "autocommit", None) is True):
            self._has_written = True

    def _on_commit(self, *_: Any) -> None:
        self._has_written = self.has_accepted = False

    def _on_rollback(self, *_: Any) -> None:
        self.is_lost |= self.has_accepted
        self._has_written = False

    def _on_reconnect(self, *_: Any) -> None:
        self.is_lost |= self.has_accepted or (self._has_written and self.method in ("apply", "load"))


def _lift_wait_timeout(db: Any) -> None:
    """Keep MySQL from closing the connection after eight idle hours: the next write would stop every replica."""
    with suppress(Exception), db.cursor() as cursor:  # a broken connection fails the machine's next statement too
        cursor.execute("SET SESSION wait_timeout = 31536000")  # the maximum, a year


def _call_before(db: Any, name: str, listener: Callable[..., None]) -> None:
    """Call the listener before each call of that method of a connection. PyMySQL has no events."""
    method = getattr(db, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        listener(*args)
        return method(*args, **kwargs)

    setattr(db, name, call)
