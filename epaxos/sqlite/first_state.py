"""The view of a file that no replica has written, from which `save_state` makes the first backup of a cluster."""

import sqlite3
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final, NoReturn

from epaxos.errors import ConfigError, ConfigWarning
from epaxos.sqlite.file import FOR_A_LOAD
from epaxos.sqlite.functions import Functions
from epaxos.sqlite.schema import MODULES, Schema, quoted
from epaxos.sqlite.snapshots import View, begin_reading, dump, fill

STEPS_MAX: Final = 1_000_000
"""A trigger may never end for the made-up row of `_why_no_insert`."""


def foreign_view(path: Path) -> View:
    """Return what a file has committed by now. Raises ConfigError if replicas could not work with it.

    It only warns of a table whose INSERTs they may refuse, since a program may name other columns, or never insert.
    """
    with ExitStack() as stack:
        try:
            reader = stack.enter_context(closing(begin_reading(path)))
            why = next(filter(None, _faults(Schema(reader))), "") or _try_load(reader)
        except sqlite3.Error as error:
            why = str(error)
        if why:
            raise ConfigError(f"{path} cannot be replicated: {why}")
        return View(dump(reader), stack.pop_all().close)


def _faults(schema: Schema) -> Iterator[str]:
    yield from schema.faults()
    for each in schema.objects:
        if each.module not in ("", *MODULES):
            yield f"{each.name} is a virtual table of {each.module}, and not of {', '.join(MODULES)}"
    yield schema.broken_key()  # SQLite only counts violations, so resolving an old one would offset a new one
    yield from map(schema.fault_of_rows, schema.tables)


def _try_load(reader: sqlite3.Connection) -> str:
    """Load the file's snapshot into a temporary database, and return why that fails, or an empty text.

    The schema may need a function or a collation of the old program. ADD COLUMN or an edit of the schema can leave a
    row that breaks NOT NULL, UNIQUE or STRICT, which a conflict clause of its table would drop in silence.
    """
    with closing(sqlite3.connect("", isolation_level=None)) as copy:
        try:
            copy.executescript(FOR_A_LOAD)
            fill(copy, View(dump(reader), lambda: None), "INSERT OR ABORT")
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorname", None) != "SQLITE_FULL":
                return f"its snapshot would not load: {error}"
            _warn("the backup is not tested, since the temporary folder is full: set SQLITE_TMPDIR")
            return ""
        copy.executescript("PRAGMA journal_mode = MEMORY; PRAGMA foreign_keys = ON")
        copy.set_progress_handler(lambda: True, STEPS_MAX)
        schema = Schema(copy)
        for name in sorted(schema.tables.keys() - schema.virtual.keys() - schema.inner):
            if why := _why_no_insert(copy, schema, name):
                _warn(f"replicas may refuse an INSERT into {name}: {why}")
    return ""


def _warn(text: str) -> None:
    warnings.warn(text, ConfigWarning, stacklevel=1)


def _why_no_insert(copy: sqlite3.Connection, schema: Schema, table: str) -> str:
    """Insert a row of defaults under the functions of a replica. Errors that depend on its values do not count."""
    reasons = []

    def refuse(why: str) -> NoReturn:
        reasons.append(why)
        raise ValueError(why)

    needed = "SELECT name FROM pragma_table_info(?) WHERE ([notnull] OR pk) AND dflt_value IS NULL"
    columns = [quoted(name) for (name,) in copy.execute(needed, (table,))]
    values = f"({','.join(columns)}) VALUES ({','.join('1' * len(columns))})" if columns else "DEFAULT VALUES"
    with closing(Functions(copy, refuse, lambda function: (table.lower(), function) in schema.stored_calls)):
        copy.executescript("BEGIN; PRAGMA defer_foreign_keys = ON")
        try:
            copy.execute(f"REPLACE INTO {quoted(table)} {values}")
        except sqlite3.Error as error:
            if str(error).startswith(("no such ", "unknown function", "foreign key mismatch")):
                reasons.append(str(error))
        copy.rollback()
    return reasons[0] if reasons else ""
