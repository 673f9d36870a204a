"""Runs a slow query alongside the replica's loop, on a read-only connection that sees what the file has committed."""

import sqlite3
import threading
from pathlib import Path
from time import thread_time
from typing import Final

from epaxos.errors import MachineError, Rejected
from epaxos.runtime import cbor
from epaxos.sqlite.commands import HEAD_BYTES, Head, parse, refusal
from epaxos.sqlite.file import connect_reader, time_ms_of
from epaxos.sqlite.statements import THREAD_STEPS, Interrupted, Statements

QUERY_MAX_S: Final = 5.0
"""In CPU time. A write has no such limit, since all replicas must end it alike."""


def closed() -> Rejected:
    """Return the answer to a call whose machine has gone. The next machine, or another replica, can take it."""
    return Rejected("busy", "the replica is stopping, or loading a snapshot")


class Reader:
    """One connection, and so one query at a time: four with `date()` took eight times as long side by side."""

    def __init__(self, path: Path) -> None:
        self._db = connect_reader(path)
        self.statements = Statements(self._db, lambda _: False, THREAD_STEPS)
        self._schema_version = -1
        self._last = 0, 0
        self._in_use = threading.Lock()
        self._is_closed = False
        self._db.create_function("last_insert_rowid", 0, lambda: self._last[0])
        self._db.create_function("changes", 0, lambda: self._last[1])

    def reply(self, command: bytes, last: tuple[int, int]) -> bytes:
        """Run a query in any thread. Raises Refused for each failure, since no other replica runs it, and Rejected.

        `last` has `last_insert_rowid()` and `changes()` of the file's own connection.
        """
        with self._in_use:
            self._last = last
            try:
                return self._reply(command)
            except (MachineError, sqlite3.Error, TypeError, ValueError) as error:
                if self._is_closed:
                    raise closed() from None
                if isinstance(error, Interrupted):
                    text = f"the query was interrupted after {QUERY_MAX_S:g} s: add an index, or a LIMIT"
                    raise refusal(text, "SQLITE_INTERRUPT") from None
                raise refusal(str(error), getattr(error, "sqlite_errorname", None)) from None

    def _reply(self, command: bytes) -> bytes:
        db, statements, head = self._db, self.statements, Head.of(command)
        assert head is not None
        end_s = thread_time() + QUERY_MAX_S
        db.execute("BEGIN")
        try:
            head = head._replace(time_ms=max(head.time_ms, time_ms_of(db)))
            ((version,),) = db.execute("PRAGMA schema_version")
            if version != self._schema_version:
                self._schema_version = version
                statements.forget_schema()
            statements.begin(head, lambda: self._is_closed or thread_time() > end_s)
            return cbor.dumps([statements.run(*each).packed() for each in parse(command[HEAD_BYTES:])])
        finally:
            statements.end()
            db.rollback()

    def close(self) -> None:
        """End the query that runs, and close the connection."""
        self._is_closed = True
        with self._in_use:
            self.statements.functions.close()
            self._db.close()
