"""Runs the statements of one command, and refuses those whose effect could differ between replicas.

An error is either the statement's result at every replica, or a failure of this host, which must stop the replica. Say
that CA's disk is full, and CA took that for a refusal. It would go on without a row that VA and IR have.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import cached_property
from itertools import count, product
from time import monotonic
from typing import Final, NoReturn

from epaxos.errors import MachineError, Refused
from epaxos.sqlite.commands import QUERY, WRITE, Arguments, Head, Rows, checked
from epaxos.sqlite.file import LATCH
from epaxos.sqlite.functions import Functions
from epaxos.sqlite.schema import MODULES, OWN_TABLE, ROWID_MAX, TOO_NEAR, Schema, quoted, stored_calls, tokens
from epaxos.sqlite.snapshots import size_of

QUERY_MAX_S: Final = 5.0
"""A write has no such limit, since all replicas must end it alike."""
RESULT_BYTES_MAX: Final = 32 << 20
"""The bound on the rows of one command, by `size_of`."""

_READING: Final = frozenset({"select", "values", "with"})
_CHANGING: Final = frozenset({"insert", "replace", "update", "delete"})
_DEFINING: Final = frozenset({"create", "drop", "alter"})
_WHY_NOT: Final = {
    **dict.fromkeys(
        ("begin", "commit", "end", "rollback", "savepoint", "release"),
        "each call is one transaction, so pass its statements to `transaction`",
    ),
    **dict.fromkeys(
        ("attach", "detach", "vacuum", "analyze", "reindex", "explain"),
        "it is about the file of one replica, and not about the rows that all of them have",
    ),
    "pragma": "it is about the file of one replica. To see a table's columns, select from pragma_table_info('NAME')",
}
_LOCAL_TABLE: Final = re.compile(
    rf"({OWN_TABLE}|dbstat|sqlite_(stmt|dbpage)|pragma_(?!table_x?info|index_|foreign_key_list).*)",
    re.IGNORECASE,
)
_WRITES: Final = (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE)
_OF_COLUMNS: Final = (sqlite3.SQLITE_READ, sqlite3.SQLITE_UPDATE)
_RESULTS: Final = {
    *(sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH),
    *(sqlite3.SQLITE_TOOBIG, sqlite3.SQLITE_RANGE, sqlite3.SQLITE_AUTH),
}
"""The errors that every replica has alike."""
_OF_LIBM: Final = re.compile(r"exp|ln|log(2|10)?|pow(er)?|a?(sin|cos|tan)h?|atan2", re.IGNORECASE)
_IN_A_FUNCTION: Final = "user-defined function raised exception"
_DENIED_FUNCTION: Final = "not authorized to use function"
_LACKING: Final = re.compile(r"no such (function|module): (\w+)")
_IN_ANY_VERSION: Final = re.compile(r"already exists$|^duplicate column name")


class Full(MachineError):
    """SQLite reports a full disk. AUTOINCREMENT does so too, at every replica, after the largest rowid."""

    def __init__(self, statement: int, tables: list[str]) -> None:
        super().__init__("SQLite has failed: database or disk is full")
        self.statement = statement
        """Its number within the command."""
        self.tables = tables
        """Those with AUTOINCREMENT that it writes."""


class Statements:
    """The statements of the program at one connection."""

    def __init__(self, db: sqlite3.Connection, is_at_a_peer: Callable[[str], bool]) -> None:
        """`is_at_a_peer` says whether another voter has one of `functions.features`."""
        self._db = db
        self._is_at_a_peer = is_at_a_peer
        self.functions = Functions(db, self._refuse, self._is_stored)
        self.ending: Exception | None = None
        """The error that ends the command, even if `run` catches it."""
        self.full: Full | None = None
        """The error with which this command has ended before. It runs again only to find the cause."""
        self.has_used_libm = False
        """True once a write has named a function that hosts may round differently."""
        self._head = Head(QUERY, 0, b"", 0, 0)
        self._statement = self._result_bytes = 0
        self._has_defined = self._is_rebuilding = False
        self._sql = self._word = ""
        self._watched: Schema | None = None
        """The schema while a statement of the program runs. The machine's own are not authorized."""
        self._is_rehearsal = False
        self._why = ""
        """The reason for which the authorizer or a function has failed the statement."""
        self._written: set[str] = set()
        self._table = ""
        """The table that the statement drops or alters."""
        self._numbers = count()
        db.set_authorizer(self._authorize)

    @cached_property
    def _schema(self) -> Schema:
        return Schema(self._db)

    def forget_schema(self) -> None:
        """Read the schema anew before the next statement."""
        vars(self).pop("_schema", None)

    def begin(self, head: Head) -> None:
        """Begin a command."""
        self._head, self.ending, self._statement, self._result_bytes = head, None, 0, 0
        self._has_defined = self._is_rebuilding = False
        self.functions.begin(head.time_ms, head.seed)
        if head.kind != WRITE:
            end_s = monotonic() + QUERY_MAX_S
            self._db.set_progress_handler(lambda: self._watched is not None and monotonic() > end_s, 10_000)

    def check(self) -> None:
        """Raise Refused, or the failure of this host, unless the command may take effect."""
        if self.ending is not None:
            raise self.ending
        if self._is_rebuilding and (why := self._schema.broken_key()):
            raise Refused(why)

    def end(self) -> None:
        """End a command, before it is kept or undone."""
        self.ending = RuntimeError("`execute` is used after its `run` has returned")
        self._db.set_progress_handler(None, 0)
        if self._has_defined:
            self.forget_schema()
        if self._is_rebuilding:
            self._db.execute("PRAGMA defer_foreign_keys = OFF")  # and with that, SQLite's count of violations

    def execute(self, sql: str, arguments: Arguments = ()) -> Rows:
        """Run one statement. Raises Refused if it fails, and TypeError or ValueError for its arguments."""
        if self.ending is not None:
            raise self.ending
        sql, arguments = checked((sql, arguments))
        self._sql, self._word = sql, next(tokens(sql), "")
        self._statement += 1
        try:
            self._admit(sql, arguments)
            return self._query(sql, arguments) if self._head.kind == QUERY else self._write(sql, arguments)
        except (sqlite3.Error, MemoryError) as error:
            self._end_with(MachineError(f"SQLite has failed: {error!r}"))

    def _end_with(self, error: Exception) -> NoReturn:
        self.ending = error
        raise error from None

    # -- before and after a statement

    def _admit(self, sql: str, arguments: Arguments) -> None:
        word = self._word
        if word in _WHY_NOT:
            raise Refused(f"{word.upper()} is refused: {_WHY_NOT[word]}")
        if word not in _READING | _CHANGING | _DEFINING:
            raise Refused(f'near "{word:.40}": syntax error')
        if self._head.kind == QUERY and word not in _READING:
            raise Refused(f"a query only reads: pass {word.upper()} to `execute`")
        if word in _DEFINING and OWN_TABLE in sql.lower():
            raise Refused(f"names with {OWN_TABLE} belong to the replica")
        is_listed = arguments and isinstance(arguments, list)
        if is_listed and re.search("[:@$]", sql) and not {":", "@", "$"}.isdisjoint(tokens(sql)):
            raise Refused("named placeholders take a dict of arguments")  # only newer Pythons refuse a list
        if word == "drop" or any(name.lower() in sql.lower() for name in self._schema.inner):
            self._rehearse(sql, arguments)

    def _rehearse(self, sql: str, arguments: Arguments) -> None:
        """Show a statement to the authorizer, without those that its virtual tables prepare at their first use."""
        try:
            for self._is_rehearsal in (False, True):
                self._run(f"EXPLAIN {sql}", arguments, has_rows=False)
        finally:
            self._is_rehearsal = False

    def _query(self, sql: str, arguments: Arguments) -> Rows:
        self._db.execute("PRAGMA query_only = ON")
        try:
            return self._run(sql, arguments)
        finally:
            self._db.execute("PRAGMA query_only = OFF")

    def _write(self, sql: str, arguments: Arguments) -> Rows:
        if self._word == "drop" and self._table:
            self._begin_rebuild(self._table)
        if self.full is not None and self.full.statement == self._statement:
            self._watch_rowids(self.full.tables)
        try:
            rows = self._run(sql, arguments)
        finally:  # INSERT OR FAIL keeps some rows
            if self._word in _DEFINING:
                self._has_defined = True
                self.forget_schema()
            if self.ending is None:
                self._check_tables()
        if self._word == "alter" and "add" in tokens(sql):
            self._check_column(self._table)
        return rows

    def _watch_rowids(self, tables: list[str]) -> None:
        """Refuse a large rowid as it is written. The error has left no trace of it, since it undoes the statement."""
        for table, event in product(tables, ("INSERT", "UPDATE")):
            why = TOO_NEAR.format(table).replace("'", "''")
            self._db.execute(
                f"CREATE TEMP TRIGGER {OWN_TABLE}_{next(self._numbers)} BEFORE {event} ON main.{quoted(table)} "
                f"WHEN new.{self._schema.rowid(table)} >= {ROWID_MAX} BEGIN SELECT RAISE(ROLLBACK, '{why}'); END"
            )

    def _check_column(self, table: str) -> None:
        """SQLite adds a column even if its expression fails for a row, or its default has the wrong type for STRICT.

        No replica could load such a row from a snapshot.
        """
        column, type_, is_generated, is_strict = self._db.execute(
            "SELECT c.name, lower(c.type), c.hidden, t.strict FROM pragma_table_xinfo(?1) c, pragma_table_list(?1) t "
            "ORDER BY c.cid DESC",
            (table,),
        ).fetchall()[0]
        sql = f"SELECT DISTINCT typeof({quoted(column)}) FROM {quoted(table)}" + " LIMIT 1" * (not is_generated)
        try:
            for (found,) in self._run(sql, ()):
                if is_strict and found != "null" and type_ != "any" and not found.startswith(type_):
                    raise Refused(f"cannot store {found.upper()} value in {type_.upper()} column {table}.{column}")
        except Refused as error:
            self._end_with(error)

    def _begin_rebuild(self, table: str) -> None:
        """The usual rebuild of a table turns foreign keys off, which no transaction can. So `check` reads all rows."""
        for child, action in self._schema.children(table):
            if action not in ("NO ACTION", "RESTRICT"):
                raise Refused(
                    f"dropping {table} would change {child} by ON DELETE {action}: drop or rebuild that first"
                )
            self._is_rebuilding = True
        if self._is_rebuilding:
            self._db.execute("PRAGMA defer_foreign_keys = ON")

    def _check_tables(self) -> None:
        schema = self._schema
        written = sorted((self._written & schema.tables.keys()) - schema.inner)
        for why in filter(None, schema.faults() if self._word in _DEFINING else map(schema.fault_of_rows, written)):
            self._end_with(Refused(why))

    # -- one statement

    def _run(self, sql: str, arguments: Arguments, *, has_rows: bool = True) -> Rows:
        """Run a statement, or raise as `_fail`."""
        draws = self.functions.draws
        try:
            try:
                return self._watch(sql, arguments, has_rows)
            except sqlite3.OperationalError as error:
                if self._why or str(error) != _IN_A_FUNCTION or not self._db.in_transaction:
                    raise
            # That was text that is no UTF-8, which comes again, or a signal's exception, which only this replica had.
            self.functions.draws = draws
            return self._watch(sql, arguments, has_rows)
        except (sqlite3.Error, ValueError) as error:
            self._fail(error)

    def _watch(self, sql: str, arguments: Arguments, has_rows: bool) -> Rows:
        self._why, self._table, self._written, self._watched = "", "", set(), self._schema
        try:
            # The number keeps it out of the cache: only preparing a statement shows it to the authorizer.
            with closing(self._db.execute(f"/*{next(self._numbers)}*/{sql}", arguments)) as cursor:
                rows = Rows()
                for row in cursor if has_rows else ():
                    rows.append(row)
                    self._result_bytes += size_of(row)
                    if self._result_bytes > RESULT_BYTES_MAX:
                        self._end_with(Refused(f"the result is above {RESULT_BYTES_MAX >> 20} MiB: ask with LIMIT"))
                rows.columns, rows.rowcount = [each[0] for each in cursor.description or ()], cursor.rowcount
                rows.lastrowid = 0 if self._head.kind == QUERY else cursor.lastrowid or 0
                return rows
        finally:
            self._watched = None

    def _fail(self, error: Exception) -> NoReturn:
        """Raise Refused if every replica has this error, and MachineError otherwise."""
        text, head = self._why or str(error), self._head
        full_code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_RANGE)  # without one, Python has refused a value
        # A wrong 'delete' command of FTS5 is reported as corruption, at every replica.
        code = sqlite3.SQLITE_CONSTRAINT if full_code == sqlite3.SQLITE_CORRUPT_VTAB else full_code & 0xFF
        if code == sqlite3.SQLITE_INTERRUPT:
            self._end_with(MachineError(f"the query was interrupted after {QUERY_MAX_S:g} s: add an index, or a LIMIT"))
        if code == sqlite3.SQLITE_READONLY and head.kind == QUERY:
            raise Refused("a query only reads: pass this statement to `execute`") from None
        if code == sqlite3.SQLITE_FULL and (tables := sorted(self._written & self._schema.counted)):
            self._end_with(Full(self._statement, tables))
        is_denied = code == sqlite3.SQLITE_AUTH or (code == sqlite3.SQLITE_ERROR and text.startswith(_DENIED_FUNCTION))
        if code not in _RESULTS or (is_denied and not self._why):  # an exception in the authorizer denies too
            self._end_with(MachineError(f"SQLite has failed: {error}"))
        is_newer = (head.major, head.minor) > sqlite3.sqlite_version_info[:2]
        if is_newer and code == sqlite3.SQLITE_ERROR and not self._why and not _IN_ANY_VERSION.search(text):
            version = f"{head.major}.{head.minor}"
            self._end_with(
                MachineError(f"SQLite {sqlite3.sqlite_version} fails a write of {version}, so install that: {text}")
            )
        if (
            head.kind == WRITE
            and (lack := _LACKING.search(text))
            and self._is_at_a_peer(":".join(lack.groups()).lower())
        ):
            self._end_with(MachineError(f"another voter has what this build of SQLite lacks, so install that: {text}"))
        if "one statement at a time" in text:
            text = "a call of `execute` or `query` has one statement: pass a list of them to `transaction`"
        if head.kind != QUERY and not self._db.in_transaction:  # as by ON CONFLICT ROLLBACK
            self._end_with(Refused(text))
        raise Refused(text) from None

    # -- called by SQLite

    def _refuse(self, why: str) -> NoReturn:
        self._why = why
        raise Refused(why)

    def _is_stored(self, function: str) -> bool:
        if self._watched is None or self._head.kind == QUERY:
            return False
        return function in self._watched.stored_calls or (
            self._word in _DEFINING and function in stored_calls(self._sql)
        )

    def _authorize(self, action: int, first: str | None, second: str | None, db: str | None, inside: str | None) -> int:
        if self._watched is None:
            return sqlite3.SQLITE_OK
        first, second = first or "", second or ""
        names = (first,) if action in _OF_COLUMNS else (first, second)
        if (self._is_rehearsal or inside) and not self._watched.inner.isdisjoint(names):
            why = "the inner tables of a virtual table differ between replicas: use that table itself"
        else:
            why = self._why_denied(action, first, second, db)
        if why:
            self._why = why
            return sqlite3.SQLITE_DENY
        if action in _WRITES:
            self._written.add(first)
        elif action in (sqlite3.SQLITE_DROP_TABLE, sqlite3.SQLITE_ALTER_TABLE):
            self._table = second or first
        elif action == sqlite3.SQLITE_FUNCTION and self._head.kind == WRITE and _OF_LIBM.fullmatch(second):
            self.has_used_libm = True
        is_page = first == "sqlite_master" and second == "rootpage" and self._word not in _DEFINING
        return sqlite3.SQLITE_IGNORE if is_page and action == sqlite3.SQLITE_READ else sqlite3.SQLITE_OK

    def _why_denied(self, action: int, first: str, second: str, db: str | None) -> str:
        if action == sqlite3.SQLITE_FUNCTION:  # `Functions` replaces the others, but SQLite compiles this one itself
            return f"{second}() differs between replicas" if second.lower() == "sqlite_offset" else ""
        if self._word == "alter" and first == "pragma_quick_check":  # SQLite checks a new column with it
            return ""
        if db == LATCH or _LOCAL_TABLE.fullmatch(first):
            return f"{first} is not replicated"
        if action == sqlite3.SQLITE_INSERT and db == "temp":
            return "a temporary object would not survive a restart: create an ordinary one"
        if action == sqlite3.SQLITE_CREATE_VTABLE and second.lower() not in MODULES:
            return f"a virtual table is one of {', '.join(MODULES)}"
        if action in _WRITES and first.startswith("sqlite_stat") and self._word not in _DEFINING:
            return f"a change of {first} would alter plans only at a replica's next start"
        return ""
