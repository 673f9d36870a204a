"""A machine that ends the transaction of its commands: the guard in a replica, and `check_machine` before."""

import json
import sqlite3
import sys
from contextlib import ExitStack, closing, nullcontext
from itertools import cycle

import pytest

import epaxos
from epaxos.machines.guards.guard import Guard
from epaxos.machines.interface import LostTransaction
from epaxos.testing import MachineFault, check_machine
from tests.support.tills import Careless, Till


def test_the_guard_covers_queries_views_commits_and_loaded_snapshots(tmp_path):
    def guarded(name):
        machine = Careless(tmp_path / name)
        stack.callback(machine.close)
        return machine, Guard(machine, lambda *said: warnings.append(said))

    warnings = []
    with ExitStack() as stack:
        _, guard = guarded("query")
        guard.apply(b"5", is_query=False)
        with pytest.raises(LostTransaction):
            guard.apply(b"undo", is_query=True)

        machine, guard = guarded("view")
        guard.apply(b"5", is_query=False)
        machine.db.rollback()
        with pytest.raises(LostTransaction, match="save or frozen_view"):
            guard.commit(b"position")
        assert machine.committed() == b""

        machine, guard = guarded("commit")
        guard.apply(b"5", is_query=False)
        machine.commit = lambda position: machine.db.rollback()
        with pytest.raises(LostTransaction, match="with an empty database"):
            guard.commit(b"position")

        machine, guard = guarded("load")
        guard.load([b"7"])
        with pytest.raises(LostTransaction):
            guard.apply(b"undo", is_query=False)
    assert not warnings


def test_the_guard_warns_of_a_commit_and_lets_a_rollback_without_a_loss_pass(tmp_path):
    warnings = []
    with closing(Careless(tmp_path / "till.db")) as machine:
        guard = Guard(machine, lambda *said: warnings.append(said))
        for end in (lambda: guard.commit(b"position"), *[lambda: guard.apply(b"keep", is_query=False)] * 2):
            guard.apply(b"5", is_query=False)
            end()
            with pytest.raises(epaxos.Refused):
                guard.apply(b"undo", is_query=False)
        assert machine.total == 15
    assert len(warnings) == 1 and "a crash may repeat commands" in warnings[0][1]


def test_the_guard_stops_no_machine_that_forbids_writes_after_a_command(tmp_path):
    class Locking(Till):
        def apply(self, command):
            self.db.execute("PRAGMA query_only = OFF")
            result = super().apply(command)
            self.db.execute(f"PRAGMA query_only = {command == b'1'}")
            return result

    with closing(Locking(tmp_path / "till.db")) as machine:
        guard = Guard(machine, pytest.fail)
        for command in (b"5", b"1", b"5"):
            guard.apply(command, is_query=False)
        guard.commit(b"position")
        assert machine.committed() == b"position"


def listed(db):
    return db.execute("SELECT schema, name FROM pragma_table_list WHERE name NOT LIKE 'sqlite_%'").fetchall()


def test_the_guard_aborts_no_statement_that_a_view_is_reading():
    with closing(Till(":memory:")) as machine:
        guard = Guard(machine, pytest.fail)
        rows = machine.db.execute(" UNION ALL ".join(["SELECT id FROM till"] * 4))
        guard.apply(b"5", is_query=False)
        assert rows.fetchall() == [(1,)] * 4


def test_the_guard_leaves_no_table_or_change_in_the_connection():
    with closing(Till(":memory:")) as plain, closing(Till(":memory:")) as watched:
        guard = Guard(watched, pytest.fail)
        for command in (b"5", b"1"):
            assert guard.apply(command, is_query=False) == plain.apply(command)
        assert listed(watched.db) == listed(plain.db) and watched.db.total_changes == plain.db.total_changes


@pytest.mark.parametrize(
    "script",
    [
        ["DELETE FROM {name}"],
        ["DELETE FROM {schema}.{name}"],
        ["DROP TABLE IF EXISTS {name}", "CREATE TABLE {name} AS SELECT {columns} WHERE 0"],
    ],
)
def test_a_snapshot_loads_in_which_0_6_0_left_its_table(script):
    class Generic(Till):
        def load(self, chunks):
            for schema, name, columns, row in map(json.loads, chunks):
                for sql in (*script, "INSERT INTO {name} VALUES ({row})"):
                    self.db.execute(sql.format(schema=schema, name=name, columns=columns, row=row))

    tables = [["epaxos_guard", "epaxos_mark", "0 n", "3"], ["main", "till", "0 id, 0 total, 0 position", "1, 7, x''"]]
    with closing(Generic(":memory:")) as machine:
        before, guard = listed(machine.db), Guard(machine, pytest.fail)
        guard.load(json.dumps(table).encode() for table in tables)
        assert guard.apply(b"1", is_query=False) == b"8"
        guard.commit(b"position")
        assert listed(machine.db) == before


def test_a_second_guard_of_a_connection_notices_a_rollback():
    with closing(Careless(":memory:")) as machine:
        first, second = Guard(machine, pytest.fail), Guard(machine, pytest.fail)
        first.apply(b"5", is_query=False)
        first.commit(b"position")
        second.apply(b"5", is_query=False)
        with pytest.raises(LostTransaction):
            second.apply(b"undo", is_query=False)


elsewhere = None


@pytest.mark.parametrize("place", ["global", "closure", "module", "computed"])
def test_a_connection_that_is_not_an_attribute_is_guarded_or_missed_aloud(place, monkeypatch):
    with closing(sqlite3.connect(":memory:")) as db:

        class Hiding(Careless):
            db = {
                "global": property(lambda self: elsewhere),
                "closure": property(lambda self: db),
                "module": property(lambda self: json.hidden),
                "computed": property(lambda self: vars(json)["hidden"]),
            }[place]

            def __init__(self):
                self.ran = []

        monkeypatch.setattr(sys.modules[__name__], "elsewhere", db)
        monkeypatch.setattr(json, "hidden", db, raising=False)
        db.executescript("CREATE TABLE till AS SELECT 0 total")
        warnings = []
        guard = Guard(Hiding(), lambda event, text: warnings.append(event))
        guard.apply(b"5", is_query=False)
        with pytest.raises(epaxos.Refused if place == "computed" else LostTransaction):
            guard.apply(b"undo", is_query=False)
        assert warnings == ["transaction_unguarded"] * (place == "computed")


class Failing(Careless):
    """Cannot commit a total of 6, as with a deferred foreign key."""

    def commit(self, position: bytes) -> None:
        if self.total == 6:
            raise sqlite3.IntegrityError("FOREIGN KEY constraint failed")
        super().commit(position)


@pytest.mark.parametrize(
    ("kind", "commands", "says"),
    [
        (Careless, [b"5", b"undo"], "b'undo' rolls back earlier commands"),
        (Failing, [b"5", b"1"], "`commit` raised IntegrityError"),
        (Careless, [b"5", b"1"], None),
    ],
)
def test_check_machine_judges_transactions(kind, commands, says):
    drawn = cycle(commands)
    with pytest.raises(MachineFault, match=says) if says else nullcontext():
        check_machine(lambda: kind(":memory:"), lambda rng: (next(drawn), [], [b"till"]), count=6)


def test_check_machine_finds_a_commit_in_apply():
    class Committing(Till):
        def apply(self, command):
            with self.db:
                return super().apply(command)

    with pytest.raises(MachineFault, match="b'5' commits"):
        check_machine(lambda: Committing(":memory:"), lambda rng: (b"5", [], [b"till"]), count=3)
