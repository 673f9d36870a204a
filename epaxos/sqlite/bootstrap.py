"""The view of a file that no replica has written, from which `save_state` makes the first backup of a cluster."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final, NoReturn

from epaxos.errors import ConfigError
from epaxos.sqlite.functions import Functions
from epaxos.sqlite.schema import MODULES, Schema, quoted
from epaxos.sqlite.snapshots import View, begin_reading, dump

STEPS_MAX: Final = 1_000_000
"""A trigger may never end for the made-up row of `_why_no_insert`."""


def foreign_view(path: Path) -> View:
    """Return what a file has committed by now. Raises ConfigError if replicas could not work with it."""
    with ExitStack() as stack:
        try:
            reader = stack.enter_context(closing(begin_reading(path)))
            why = next(filter(None, _faults(Schema(reader))), "") or _why_no_load(reader)
        except sqlite3.Error as error:
            why = str(error)
        if why:
            raise ConfigError(f"{path} cannot be replicated: {why}")
        return View(dump(reader), stack.pop_all().close)


def _faults(schema: Schema) -> Iterator[str]:
    yield from schema.faults()
    own = [each for each in schema.objects if not each.name.startswith("sqlite_") and each.name not in schema.inner]
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as empty:
        for each in own:
            if each.module not in ("", *MODULES):
                yield f"{each.name} is a virtual table of {each.module}, and not of {', '.join(MODULES)}"
            try:
                empty.execute(each.sql)
            except sqlite3.OperationalError as error:  # it needs a function or a collation of the old program
                yield f"{each.name}: {error}"
        yield schema.broken_key()  # SQLite only counts violations, so repairing an old one would hide a new one
        yield from map(schema.fault_of_rows, schema.tables)
        empty.executescript("PRAGMA foreign_keys = ON; PRAGMA ignore_check_constraints = ON")
        empty.set_progress_handler(lambda: True, STEPS_MAX)
        for each in own:
            if each.type == "table" and not each.module and (why := _why_no_insert(empty, schema, each.name)):
                yield f"replicas would refuse each INSERT into {each.name}: {why}"


def _why_no_load(reader: sqlite3.Connection) -> str:
    """Find a row that breaks NOT NULL, UNIQUE or STRICT. ADD COLUMN or an edit of the schema can leave one."""
    for (finding,) in reader.execute(
        "SELECT c.* FROM pragma_table_list t, pragma_integrity_check(t.name) c WHERE t.type = 'table'"
    ):
        if finding.startswith(("NULL value", "non-")):
            return f"there is a {finding}, which the schema forbids: update or delete that row"
    return ""


def _why_no_insert(empty: sqlite3.Connection, schema: Schema, table: str) -> str:
    """Insert a row of defaults under the functions of a replica. Errors that depend on its values do not count."""
    reasons = []

    def refuse(why: str) -> NoReturn:
        reasons.append(why)
        raise ValueError(why)

    needed = "SELECT name FROM pragma_table_info(?) WHERE ([notnull] OR pk) AND dflt_value IS NULL"
    columns = [quoted(name) for (name,) in empty.execute(needed, (table,))]
    values = f"({','.join(columns)}) VALUES ({','.join('1' * len(columns))})" if columns else "DEFAULT VALUES"
    with closing(Functions(empty, refuse, lambda function: (table.lower(), function) in schema.stored_calls)):
        empty.executescript("BEGIN; PRAGMA defer_foreign_keys = ON")
        try:
            empty.execute(f"INSERT INTO {quoted(table)} {values}")
        except sqlite3.Error as error:
            if str(error).startswith(("no such ", "unknown function", "foreign key mismatch")):
                reasons.append(str(error))
        empty.rollback()
    return reasons[0] if reasons else ""
