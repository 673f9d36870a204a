"""The guard of transactions: notices when a `DurableStateMachine` on SQLite rolls back what its commands share.

All commands between two calls of `commit` work in one transaction, and their clients have their results already. Say
that orders 1 and 2 are answered, and a duplicate of order 1 makes `apply` call `rollback`. The next `commit` would
store a position after all three, beside a table without the orders, and no start would apply them again.

So the guard counts the commands that write, both in Python and inside the transaction, in an attached database in
memory. A rollback sets only the second count back. The replica then stops before a position is stored.
"""

from __future__ import annotations

import gc
import sqlite3
from collections.abc import Callable, Iterator
from itertools import islice
from types import FunctionType, ModuleType
from typing import Final

from epaxos.machines.interface import DurableStateMachine, LostTransaction

OBJECTS_MAX: Final = 2_000
"""The search for connections ends after this many objects, the nearest to the machine first."""
_ADVICE: Final = (
    "Leave the transaction to `commit`. Undo one command with BEGIN (unless `in_transaction`), SAVEPOINT and "
    "ROLLBACK TO, and avoid OR ROLLBACK. Or use `epaxos.SqliteMachine`"
)


class Guard:
    """Watches the SQLite connections that a machine holds. Without one it does nothing."""

    def __init__(self, machine: DurableStateMachine, warn: Callable[[str], object]) -> None:
        """`warn` is called once, if `apply` ends a transaction without a loss."""
        self._machine = machine
        self._warn: Callable[[str], object] | None = warn
        self._marks: list[_Mark] | None = None
        """None until the first command: a machine may connect as late as in `committed`, and anew in `load`."""

    def apply(self, command: bytes, is_query: bool) -> bytes:
        """Have the machine apply a command. Raises LostTransaction in the place of any other outcome."""
        marks = self._find() if self._marks is None else self._marks
        before, has_effect = [mark.changes for mark in marks], False
        try:
            result = self._machine.apply(command)
            has_effect = not is_query
            return result
        finally:
            for mark, changes in zip(marks, before, strict=True):
                has_changed = mark.changes > changes
                # SQLite does not count a change of the schema, so any write that succeeds is taken for one.
                if not mark.holds(adds=has_changed or (has_effect and mark.count > 0)):
                    raise self._lost("apply", "restart: the log has them all")
                if has_changed and not mark.is_open and self._warn is not None:
                    self._warn(f"{self._name}.apply ends the transaction: a crash may repeat commands. {_ADVICE}")
                    self._warn = None

    def loaded(self) -> None:
        """Count the loading of a snapshot as a write."""
        for mark in self._find():
            mark.holds(adds=mark.changes > 0)

    def commit(self, position: bytes) -> None:
        """Have the machine commit. Raises LostTransaction, before the position is stored if that is possible."""
        if not all(mark.holds() for mark in self._marks or ()):
            raise self._lost("save or frozen_view", "restart: the log has them all")
        self._machine.commit(position)
        if not all(mark.holds(has_committed=True) for mark in self._marks or ()):
            raise self._lost("commit", "restart with an empty database: the snapshot and the log have them all")

    def _find(self) -> list[_Mark]:
        self._marks = list(map(_Mark, _connections(self._machine)))
        return self._marks

    @property
    def _name(self) -> str:
        return type(self._machine).__name__

    def _lost(self, method: str, recovery: str) -> LostTransaction:
        what = f"{self._name}.{method} has rolled back the transaction, and with it earlier commands"
        return LostTransaction(f"{what}. {_ADVICE}. Then {recovery}")


class _Mark:
    """The two counts of one connection. The connection is left alone until it writes."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self.count = 0
        self.is_open = False
        """True if a transaction was open at the last look."""

    @property
    def changes(self) -> int:
        """The number of rows that the connection has ever changed, or 0 once it is closed."""
        try:
            return self._db.total_changes
        except sqlite3.ProgrammingError:
            return 0

    def holds(self, *, adds: bool = False, has_committed: bool = False) -> bool:
        """True if all counted writes are still there. `adds` counts one more, unless that is committed."""
        was_open = self.is_open
        try:
            self.is_open = self._db.in_transaction
        except sqlite3.ProgrammingError:  # it is closed, which is a rollback too
            self.is_open, count, self.count = False, self.count, 0
            return has_committed or not (was_open and count)
        if adds and self.is_open:
            return self._add()
        return not (was_open and self.count) or self._is_stored()

    def _is_stored(self) -> bool:
        found = self._execute("SELECT 1 FROM epaxos_guard.epaxos_mark WHERE n = ?", self.count)
        return found is not None and bool(found.fetchall())

    def _add(self) -> bool:
        if not self.count:
            self._execute("ATTACH ':memory:' AS epaxos_guard")  # an earlier guard may have done so
            self._execute("DROP TABLE IF EXISTS epaxos_guard.epaxos_mark")
            # The machine's authorizer may forbid all this. Its connection then goes unguarded.
            self.count = int(self._execute("CREATE TABLE epaxos_guard.epaxos_mark AS SELECT 1 AS n") is not None)
            return True
        found = self._execute("UPDATE epaxos_guard.epaxos_mark SET n = n + 1 WHERE n = ?", self.count)
        if found is None:  # the machine may allow no writes between its commands, as with `PRAGMA query_only`
            return self._is_stored()
        self.count += 1
        return found.rowcount == 1

    def _execute(self, sql: str, *arguments: int) -> sqlite3.Cursor | None:
        """Return None after an error: a rollback may have taken the table with it."""
        try:
            return sqlite3.Connection.execute(self._db, sql, arguments)
        except sqlite3.Error:
            return None


def _connections(machine: object) -> Iterator[sqlite3.Connection]:
    """Yield the connections among the attributes of a machine, and among theirs."""
    objects, seen = [machine], {id(machine)}
    for each in objects:
        if isinstance(each, sqlite3.Connection):
            yield each
        elif not issubclass(type(each), (type, ModuleType, FunctionType)):  # these lead to the whole process
            parts = (part for part in gc.get_referents(each) if gc.is_tracked(part) and id(part) not in seen)
            for part in islice(parts, OBJECTS_MAX - len(objects)):
                objects.append(part)
                seen.add(id(part))
