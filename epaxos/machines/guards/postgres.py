"""The guard of transactions for a `DurableStateMachine` on PostgreSQL, with psycopg or psycopg2.

As in `guard.py`, a rollback of acknowledged commands must stop the replica before a position is stored. The server
gives a transaction an id at its first write, and can later tell whether that transaction has committed.

PostgreSQL has two more traps. Any failed statement aborts the whole transaction, so a query runs in a savepoint while
writes are uncommitted. And a query opens a transaction, for which no `commit` comes on a quiet replica, until
`idle_in_transaction_session_timeout` closes the connection. So the guard lifts that timeout for the transaction.
Ending it instead would undo a `SET LOCAL` that the machine's next write counts on.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, Final

from epaxos.errors import MachineError, Refused
from epaxos.machines.guards.connections import OwnConnections
from epaxos.machines.interface import DurableStateMachine, LostTransaction

_IDLE: Final = 0
_BUSY: Final = 1
_OPEN: Final = 2
_ABORTED: Final = 3
_CLOSED: Final = 4
"""Values of libpq's `PQtransactionStatus`."""
_XID: Final = "SELECT txid_current_if_assigned(), set_config('idle_in_transaction_session_timeout', '0', true)"
_SEPARATE: Final = "Stop the replicas, and give each an empty database of its own"
_ADVICE: Final = "Leave the transaction to `commit`, and undo a command or a failed statement with a savepoint"
_BLOCKS: Final = (
    "Under the guard, `db.transaction()` in `apply` does not commit. If the machine relies on that commit, return [] "
    "from `guarded_connections`"
)


def connection_types() -> tuple[type, ...]:
    """Return the connection classes of the drivers that the program has imported."""
    names = ("psycopg", "Connection"), ("psycopg2.extensions", "connection")
    return tuple(kind for module, name in names if (kind := getattr(sys.modules.get(module), name, None)))


def is_aborted(db: Any) -> bool:
    """Return True if a statement has failed in the open transaction of a connection."""
    return not db.closed and db.info.transaction_status == _ABORTED


@contextmanager
def _first_block(db: Any) -> Iterator[Any]:
    """As psycopg's outermost `db.transaction()`, without the commit. A savepoint would forbid `SET TRANSACTION`."""
    psycopg = sys.modules["psycopg"]
    try:
        yield psycopg.Transaction(db)
    except BaseException as error:
        if not db.closed:
            db.rollback()
        if not isinstance(error, psycopg.Rollback):
            raise


class PostgresGuard:
    """Watches the one connection that `guarded_connections` names, or else the one attribute that `commit` mentions.

    A connection that lies deeper may belong to a pool, and so to another thread.
    """

    def __init__(self, machine: DurableStateMachine, warn: Callable[[str, str], object]) -> None:
        self._machine = machine
        self._name = type(machine).__name__
        self._warn = warn
        self._connections = OwnConnections(machine)
        self._db: Any = None
        self._xid: int | None = None
        """The id of the transaction that has uncommitted writes."""
        self._has_begun = False
        """True if the guard has opened the transaction."""
        self._has_written = False
        """True if the state has changed since the last commit, perhaps only in the machine's memory."""
        self._first_position: bytes | None = None
        """The position at the start, if another replica uses the schema."""
        self._unverified_position: bytes | None = None
        """The position of the last commit, until the next command."""

    @property
    def is_watching(self) -> bool:
        """True if the machine has an open connection that this guard can watch."""
        return self._status() != _CLOSED

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Guard the `apply` of a write. Raises LostTransaction."""
        self._verify_position()
        if (status := self._status()) == _ABORTED:
            raise self._lost("frozen_view or a query")
        self._has_written = True
        try:
            with nullcontext() if status == _CLOSED else self._blocks_as_savepoints():
                yield
        except Refused:
            self._check("apply")
            raise
        except Exception as error:
            if self._has_begun and isinstance(error, getattr(self._db, "Error", ())):
                raise MachineError(f"{self._name}.apply raised {type(error).__name__}: {error}. {_BLOCKS}") from error
            raise
        self._check("apply")
        if self._status() == _IDLE:
            self._warn_of_commit("apply")

    @contextmanager
    def _blocks_as_savepoints(self) -> Iterator[None]:
        """Open the transaction when the machine calls psycopg's `db.transaction()`, which would otherwise commit.

        Opening it any earlier would break a machine that sets the isolation level of an idle connection.
        """
        db = self._db
        if db.autocommit or (block := getattr(db, "transaction", None)) is None or "transaction" in vars(db):
            yield
            return

        @contextmanager
        def transaction(*args: Any, **kwargs: Any) -> Iterator[Any]:
            if is_first := self._status() == _IDLE:
                self._execute("SHOW server_version")
                self._has_begun = True
            with _first_block(db) if is_first and not (args or kwargs) else block(*args, **kwargs) as entered:
                yield entered
                if self._status() == _ABORTED:  # the machine has caught an error, and a COMMIT would have rolled back
                    raise sys.modules["psycopg"].Rollback(entered)

        db.transaction = transaction
        try:
            yield
        finally:
            del db.transaction

    @contextmanager
    def reading(self, method: str) -> Iterator[None]:
        """Keep the transaction intact, even if this method of the machine fails. Raises LostTransaction."""
        if method == "apply":  # an error in `save` stops no replica
            self._verify_position()
        self._unverified_position = None
        if (xid := None if self._status() == _BUSY else self._xid) is not None:
            self._require("SAVEPOINT epaxos_guard")
        try:
            yield
        finally:
            if self._status() == _ABORTED:
                if xid is not None:
                    self._require("ROLLBACK TO epaxos_guard")
                else:
                    self._end(self._db.rollback)
                    if not self._has_written and self._status() == _IDLE:
                        self._machine.committed()  # tells the machine that its transaction is over
            self._check(method)
            if xid is not None and xid == self._xid and self._status() != _BUSY:
                self._require("RELEASE epaxos_guard")

    def note_load(self) -> None:
        """Count a loaded snapshot as a write. It replaces the earlier writes, so `load` may have rolled those back."""
        self._xid, self._unverified_position, self._has_written = None, None, True
        self._check("load")

    def _check(self, method: str) -> None:
        """Note the open transaction. Raises LostTransaction if that is aborted, or earlier writes were rolled back."""
        if (status := self._status()) == _BUSY:
            return  # a half-read `cursor.stream()` holds the connection's lock, so a statement would wait forever
        if status == _ABORTED or (status == _CLOSED and self._xid is not None):
            raise self._lost(method)
        xid = self._require(_XID) if status == _OPEN else None
        if self._xid not in (None, xid):
            if self._require(f"SELECT txid_status({self._xid}) = 'committed'") is not True:
                raise self._lost(method)
            self._warn_of_commit(method)
        self._xid = xid

    def commit(self, position: bytes) -> None:
        """Have the machine commit. Raises LostTransaction before the position is stored."""
        if self._xid is not None:
            self._check("save or frozen_view")
        try:
            self._machine.commit(position)
            if self._has_begun and self._status() == _OPEN:
                self._end(self._db.commit)  # the machine's own `db.transaction()` does not commit
        except Exception as error:
            if not self._has_begun:
                raise
            what = f"{self._name}.commit raised {type(error).__name__}: {error}"
            raise LostTransaction(f"{what}. Correct that, then restart: nothing is lost. {_BLOCKS}") from error
        self._xid, self._has_begun, self._has_written, self._unverified_position = None, False, False, position

    def start(self, position: bytes) -> None:
        """Warn if another replica uses the schema. `position` is what `committed` has just returned.

        A new database has no position that would show its owner. Sharing is not refused, since the replicas may have
        different tables.
        """
        if (status := self._status()) not in (_IDLE, _OPEN):
            return
        if self._require("SELECT pg_try_advisory_lock(hashtext('epaxos'), hashtext(current_schema()))") is False:
            self._first_position = position
            text = f"another replica uses the schema of {self._name}. If they share tables, commands are applied twice"
            self._warn("database_shared", f"{text}. {_SEPARATE}")
        if status == _IDLE:
            self._end(self._db.commit)
        else:
            self._require(_XID)

    def _verify_position(self) -> None:
        """In a shared schema, raise LostTransaction if another replica has overwritten the position."""
        stored, self._unverified_position = self._unverified_position, None
        if stored is None or self._first_position is None:
            return
        try:
            found = bytes(self._machine.committed())
        except Exception as error:
            raise LostTransaction(f"{self._name}.committed raised {error!r}. Correct that, then restart") from error
        if found not in (stored, bytes(self._first_position)):  # a machine may read its position only once
            cause = f"another replica writes to the tables of {self._name}, so commands were applied twice"
            raise LostTransaction(f"{cause}. {_SEPARATE}")

    def _end(self, end: Callable[[], object]) -> None:
        """End the transaction, unless the machine has opened it explicitly, and so counts on it."""
        if not self._db.autocommit:
            with suppress(self._db.ProgrammingError):  # psycopg refuses within a `db.transaction()`
                end()

    def _status(self) -> int:
        """Find the connection, which the machine may have replaced, and return the status of its transaction."""
        found = self._connections.find(connection_types())
        if len(found) == 1:
            self._db = found[0]
        elif self._xid is None:
            self._db = None
        if self._db is None or self._db.closed or self._db.info.parameter_status("crdb_version"):
            return _CLOSED  # CockroachDB speaks the same protocol, without the ids
        status = int(self._db.info.transaction_status)
        return _OPEN if status == _BUSY and getattr(self._db.info, "pipeline_status", False) else status

    def _execute(self, sql: str) -> Any:
        """Return the first value of the result, if there is one, whatever kind of rows the machine has asked for."""
        db, old = self._db, sys.modules.get("psycopg2.extensions")
        cursor = old.cursor(db) if old and isinstance(db, old.connection) else db.cursor(row_factory=lambda _: tuple)
        with cursor:
            cursor.execute(sql)
            return cursor.fetchone()[0] if sql.startswith("SELECT") else None

    def _require(self, sql: str) -> Any:
        """As `_execute`. Raises LostTransaction, since a failed statement aborts the transaction."""
        try:
            return self._execute(sql)
        except self._db.Error as error:
            what = f"PostgreSQL has rolled back the transaction of {self._name}: {error!r}"
            raise LostTransaction(f"{what}. Correct that, then restart: nothing is lost") from error

    def _warn_of_commit(self, method: str) -> None:
        text = f"{self._name}.{method} ends the transaction: a crash may repeat commands. {_ADVICE}"
        self._warn("apply_ends_transaction", text)

    def _lost(self, method: str) -> LostTransaction:
        what = f"{self._name}.{method} has rolled back the transaction, aborted it, or lost its connection"
        blocks = f". {_BLOCKS}" if self._has_begun else ""
        return LostTransaction(f"{what}. {_ADVICE}. Then restart: the log has all commands{blocks}")
