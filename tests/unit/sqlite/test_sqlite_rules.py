"""What the two kinds of write accept and answer, and what a machine does besides its commands."""

import os
import shutil
import sqlite3
from contextlib import closing, suppress
from types import SimpleNamespace

import cbor2
import pytest

import epaxos
from epaxos.sqlite.commands import CHECKED_WRITE, DRY_RUN, QUERY, call_of, parse, run_call_of
from epaxos.sqlite.file import choose_temporary_folder
from epaxos.sqlite.rules import with_stable_default
from epaxos.sqlite.statements import Interrupted
from tests.support.sql import command, query, read, results, write

SCHEMA = (
    "CREATE TABLE user (id INTEGER PRIMARY KEY, name UNIQUE NOT NULL CHECK (name != ''), joined)",
    "CREATE INDEX by_day ON user (date(joined))",
    "CREATE TABLE post (user REFERENCES user ON DELETE CASCADE, at)",
    "INSERT INTO user (name) VALUES ('ann')",
    "INSERT INTO post VALUES (1, NULL)",
)
OF_0_6_0 = {
    "PRAGMA user_version = 5": "PRAGMA is refused: it is about the file of one replica. To see a table's columns, "
    "select from pragma_table_info('NAME')",
    "EXPLAIN SELECT 1": "EXPLAIN is refused: it is about the file of one replica, and not about the rows that all of "
    "them have",
    "SELECT * FROM pragma_user_version": "pragma_user_version is not replicated",
    "DROP TABLE user": "dropping user would change post by ON DELETE CASCADE: drop or rebuild that first",
    "UPDATE post SET at = date('now')": "an index or a generated column uses date(): give it CURRENT_TIMESTAMP, not "
    "'now'",
    "INSERT INTO user (name) VALUES ('ann')": "UNIQUE constraint failed: user.name",
    "WITH n AS (SELECT 1) UPDATE post SET at = 1": [[[], -1, 0, []]],
    "ALTER TABLE post ADD b TEXT DEFAULT false": [[[], -1, 0, []]],
    "SELECT sql FROM sqlite_master WHERE name = 'post'": [
        [["sql"], -1, 0, [["CREATE TABLE post (user REFERENCES user ON DELETE CASCADE, at, b TEXT DEFAULT false)"]]]
    ],
}
"""The replies of that release, in this order. Its logs have such commands."""


class Asking(epaxos.SqliteMachine):
    def run(self, execute, command):
        try:
            return execute(command)
        except epaxos.Refused as error:
            return error.sqlite_errorname


@pytest.fixture
def machine(tmp_path):
    with closing(Asking(tmp_path / "db")) as machine:
        write(machine, *SCHEMA)
        yield machine


def test_an_old_write_keeps_its_reply_even_if_a_new_one_has_prepared_it(machine):
    for sql, reply in OF_0_6_0.items():
        machine.apply(command(call_of([sql]), DRY_RUN))
        try:
            assert machine.apply(command(call_of([sql]), b"w")) == cbor2.dumps(reply)
        except epaxos.Refused as error:
            assert str(error) == reply
    names = [results(machine, command(run_call_of("SELEC"), kind)) for kind in (b"w", b"W")]
    assert names == [[None], ["SQLITE_ERROR"]]


@pytest.mark.parametrize(
    ("sql", "name"),
    [
        ("INSERT INTO user (name) VALUES ('ann')", "CONSTRAINT_UNIQUE"),
        ("INSERT OR ROLLBACK INTO user (name) VALUES ('')", "CONSTRAINT_CHECK"),
        ("INSERT INTO post VALUES (9, 0)", "CONSTRAINT_FOREIGNKEY"),
        ("DROP TABLE user", "CONSTRAINT_FOREIGNKEY"),
        ("INSRT INTO user", "ERROR"),
        ("SELECT nme FROM user", "ERROR"),
        ("SELECT ?", "MISUSE"),
        ("VACUUM", "AUTH"),
        ("SELECT sqlite_version()", "AUTH"),
    ],
)
def test_a_refusal_has_the_name_of_its_error(machine, sql, name):
    with pytest.raises(epaxos.Refused, match=r"^[^\0]+$") as raised:
        write(machine, sql)
    assert raised.value.sqlite_errorname == f"SQLITE_{name}"


def test_a_migration_rebuilds_a_parent_and_keeps_its_children(machine):
    write(
        machine,
        *("PRAGMA defer_foreign_keys=ON", "PRAGMA foreign_keys=OFF", "INSERT INTO post VALUES (2, NULL)"),
        "CREATE TABLE new (id INTEGER PRIMARY KEY, name, boss REFERENCES user ON DELETE CASCADE)",
        *("INSERT INTO new SELECT id, name, 1 FROM user UNION SELECT 2, 'bo', 1", "DROP TABLE user"),
        *("ALTER TABLE new RENAME TO user", "PRAGMA foreign_key_check", "PRAGMA defer_foreign_keys=OFF"),
        "PRAGMA main.user_version = 2",
    )
    assert query(machine, "SELECT count(*), user_version FROM post, pragma_user_version") == [(2, 2)]
    with pytest.raises(epaxos.Refused, match="FOREIGN KEY"):
        write(
            machine, "PRAGMA defer_foreign_keys = 1", "INSERT INTO post VALUES (9, 0)", "PRAGMA defer_foreign_keys = 0"
        )
    write(machine, "PRAGMA foreign_keys = OFF", "DELETE FROM user WHERE id = 1")
    assert query(machine, "SELECT * FROM post") == []


@pytest.mark.parametrize("action", ["NO ACTION", "RESTRICT", "CASCADE", "SET NULL"])
def test_a_migration_drops_a_table_that_refers_to_itself(machine, action):
    tree = f"CREATE TABLE tree (id INTEGER PRIMARY KEY, parent NOT NULL REFERENCES tree ON DELETE {action})"
    write(machine, tree, "INSERT INTO tree VALUES (1, 1), (2, 1)")
    write(machine, "CREATE TABLE new AS SELECT * FROM tree", "DROP TABLE tree", "ALTER TABLE new RENAME TO tree")
    assert query(machine, "SELECT * FROM tree") == [(1, 1), (2, 1)]


@pytest.mark.parametrize("kind", ["STORED", "VIRTUAL"])
def test_now_enters_no_generated_column(machine, kind):
    """Each replica would compute another value when it reads the row or loads it."""
    write(machine, f"CREATE TABLE t (at, day AS (julianday(at)) {kind})", "INSERT INTO t VALUES ('2000-01-01 12:00')")
    with pytest.raises(epaxos.Refused, match="a generated column uses julianday"):
        write(machine, "INSERT INTO t VALUES ('now')")
    assert query(machine, "SELECT day FROM t") == [(2451545.0,)]


def test_rowids_end_where_the_manual_says(machine):
    write(machine, ("INSERT INTO user (id, name) VALUES (?, 'bo')", [2**63 - 2**32 - 1]))
    with pytest.raises(epaxos.Refused, match="too near to the largest"):
        write(machine, "INSERT INTO user (name) VALUES ('cy')")


def test_a_call_of_many_short_statements_can_be_interrupted(machine):
    with pytest.raises(Interrupted):
        machine._apply_dry_run(command(call_of(f"SELECT {number}" for number in range(300)), DRY_RUN), lambda: True)


@pytest.mark.parametrize("call", [{}, {"other": 1}, {"run": 1, "other": 1}, "SELECT 1"])
def test_a_call_of_another_form_is_malformed(call):
    with pytest.raises(TypeError, match="a list of statements"):
        parse(cbor2.dumps(call))


def test_a_database_of_several_chunks_has_the_digest_that_0_6_0_gives_it(tmp_path):
    """Replicas of both releases compare it during an upgrade. It depends on where the chunks end."""
    numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 999)"
    fill = f"{numbers} INSERT INTO t SELECT i, zeroblob(i % 300) FROM n"
    with closing(epaxos.SqliteMachine(tmp_path / "db")) as machine:
        write(machine, "CREATE TABLE t (a, b)", fill, kind=b"w")
        assert read(machine.frozen_view())[0].hex() == "0edb7e969d97982bab8aa6a2c25b53e2"


@pytest.mark.parametrize("table", ["IF NOT EXISTS post", "other"])
def test_a_dry_run_that_reloads_the_schema_leaves_no_trace_in_fts(machine, table):
    search = "SELECT rowid FROM notes('ant')"
    write(machine, "CREATE VIRTUAL TABLE notes USING fts5 (a)", "INSERT INTO notes VALUES ('ant')")
    call = ["INSERT INTO notes VALUES ('ant')", f"CREATE TABLE {table} (a)", search]
    assert machine.apply(command(call_of(call), DRY_RUN)) == b""
    assert write(machine, search) == [(1,)] and write(machine, *call) == [(1,), (2,)]


def test_a_dry_run_leaves_no_option_that_a_trigger_sets_by_a_quoted_name(machine):
    option = """INSERT INTO f (f, "rank") VALUES ('rank', 'bm25(9)')"""
    write(machine, "CREATE VIRTUAL TABLE f USING fts5 (a)", f"CREATE TRIGGER g DELETE ON post BEGIN {option}; END")
    write(machine, "INSERT INTO f VALUES ('ant'), ('bee'), ('cat')")
    before = query(machine, "SELECT rank FROM f('ant')")
    machine.apply(command(call_of(["DELETE FROM post"]), DRY_RUN))
    assert query(machine, "SELECT rank FROM f('ant')") == before


AUTOMERGE = "INSERT INTO f (f) VALUES ('automerge=2')"
WORDS = (
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 3000) "
    "INSERT INTO f SELECT hex(randomblob(9)) FROM n"
)


@pytest.mark.parametrize("kind", [b"w", b"W"])
@pytest.mark.parametrize("last", ["DROP TABLE f", "ALTER TABLE f RENAME TO g"])
@pytest.mark.parametrize("origin", ["write", "file", "dry run", "refusal"])
@pytest.mark.parametrize("module", ["fts3", "fts4"])
def test_automerge_makes_no_write_depend_on_a_commit(machine, module, origin, last, kind):
    write(machine, f"CREATE VIRTUAL TABLE f USING {module} (a)", kind=kind)
    if origin == "file":
        machine._file.db.execute(AUTOMERGE)
    machine.commit(b"1")
    if origin == "write":
        write(machine, AUTOMERGE, kind=kind)
    elif origin == "dry run":
        machine.apply(command(call_of([AUTOMERGE]), DRY_RUN))
    elif origin == "refusal":
        with pytest.raises(epaxos.Refused):
            write(machine, f"{AUTOMERGE}, ('bad')", kind=kind)
    for sql in (WORDS, last):
        write(machine, sql, kind=kind)
    machine.commit(b"2")


@pytest.mark.parametrize("rest", ["", ", ('bad')"])
@pytest.mark.parametrize("sql", ["INSERT INTO f (f) VALUES ('merge=9,2')", AUTOMERGE])
def test_fts3_outlives_a_refusal_that_takes_back_its_late_inner_table(machine, sql, rest):
    write(machine, "CREATE VIRTUAL TABLE f USING fts3 (a)")
    write(machine, WORDS)
    with pytest.raises(epaxos.Refused):
        write(machine, sql + rest, "SELECT no")
    assert query(machine, "SELECT count(*) FROM f") == [(3000,)]
    write(machine, "DROP TABLE f")
    machine.commit(b"1")


@pytest.mark.parametrize("is_committed", [False, True])
@pytest.mark.parametrize("has_table", [False, True])
@pytest.mark.parametrize("sql", ["INSERT INTO f (f) VALUES ('merge=9,2')", AUTOMERGE])
def test_a_run_ends_only_if_a_failure_takes_back_the_late_inner_table_of_fts3(machine, sql, has_table, is_committed):
    write(machine, "CREATE VIRTUAL TABLE f USING fts3 (a)", *[sql] * has_table)
    if is_committed:
        machine.commit(b"0")
    write(machine, WORDS)
    caught = command(run_call_of(f"{sql}, ('bad')"))
    if has_table:
        assert results(machine, caught)[0] == "SQLITE_ERROR"
    else:
        with pytest.raises(epaxos.Refused, match="SQL logic error"):
            results(machine, caught)
    for later in (WORDS, AUTOMERGE, "DROP TABLE f"):
        write(machine, later)
    machine.commit(b"1")


def test_a_run_catches_a_duplicate_of_fts3_that_looks_like_a_command(machine):
    insert = "INSERT INTO f (docid, a) VALUES (1, 'f')"
    trigger = "CREATE TRIGGER tidy AFTER DELETE ON post BEGIN INSERT INTO f (f) VALUES ('optimize'); END"
    write(machine, "CREATE VIRTUAL TABLE f USING fts3 (a)", trigger, insert)
    assert results(machine, command(run_call_of(insert)))[0] == "SQLITE_CONSTRAINT"


def test_the_late_inner_table_of_fts3_is_refused_as_after_a_restart(machine):
    write(machine, "CREATE VIRTUAL TABLE f USING fts3 (a)")
    write(machine, AUTOMERGE)
    with pytest.raises(epaxos.Refused, match="inner tables"):
        write(machine, "SELECT * FROM f_stat")


def load_analysed(machine, path, more=""):
    with closing(sqlite3.connect(path)) as old:
        old.executescript(
            "CREATE TABLE t (a, b); WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 20) "
            f"INSERT INTO t SELECT i, i % 2 FROM n; CREATE TABLE u AS SELECT * FROM t; {more}; ANALYZE"
        )
    machine.load(epaxos.SqliteMachine(path).save())


def assert_plan_survives(machine, sql, kind):
    join = "SELECT t.a, u.a FROM u JOIN t USING (b) LIMIT 3"
    as_after_a_restart = write(machine, join)
    with suppress(epaxos.Refused):
        machine.apply(command(call_of([sql]), kind))
    assert write(machine, f"{join} -- prepared anew") == as_after_a_restart


@pytest.mark.parametrize(
    ("explain", "kind"), [("", b"w"), ("", b"W"), ("", DRY_RUN), ("", QUERY), ("EXPLAIN", QUERY), ("EXPLAIN", b"W")]
)
def test_an_index_that_is_not_made_changes_no_plan(machine, tmp_path, explain, kind):
    load_analysed(machine, tmp_path / "old")
    assert_plan_survives(machine, f"{explain} CREATE UNIQUE INDEX k ON t (b)", kind)


@pytest.mark.parametrize("kind", [DRY_RUN, CHECKED_WRITE])
@pytest.mark.parametrize("change", ["RENAME TO v", "RENAME a TO c", "DROP a"])
def test_a_table_that_is_not_altered_changes_no_plan(machine, tmp_path, change, kind):
    load_analysed(machine, tmp_path / "old", "CREATE INDEX k ON t (-a)")
    write(machine, "CREATE VIEW fails_each_alter AS SELECT * FROM missing")
    assert_plan_survives(machine, f"ALTER TABLE t {change}", kind)


def test_a_query_explains_and_sets_nothing(machine):
    assert "by_day" in query(machine, "EXPLAIN QUERY PLAN SELECT * FROM user WHERE date(joined) = 1")[0][-1]
    for sql in ("EXPLAIN PRAGMA recursive_triggers = ON", "EXPLAIN QUERY PLAN PRAGMA case_sensitive_like = ON"):
        with pytest.raises(epaxos.Refused, match="PRAGMA is refused"):
            query(machine, sql)
    machine.commit(b"1")
    for value in ("OFF", "''"):
        query(machine, f"PRAGMA foreign_keys = {value}")
        assert query(machine, "PRAGMA foreign_keys") == [(1,)]


@pytest.mark.parametrize(
    ("column", "stable"),
    [
        ("a TEXT NOT NULL DEFAULT (+False)", "a TEXT NOT NULL DEFAULT (+0)"),
        (
            "COLUMN point CLOB REFERENCES t ON DELETE SET DEFAULT DEFAULT true",
            "COLUMN point CLOB REFERENCES t ON DELETE SET DEFAULT DEFAULT 1",
        ),
        ("a DOUBLE DEFAULT -9007199254740993", "a DOUBLE DEFAULT -9007199254740993.0"),
        ("a REAL DEFAULT '9007199254740993'", "a REAL DEFAULT '9007199254740993.0'"),
        *[(each, each) for each in ("text BOOL DEFAULT false", "a TEXT DEFAULT 'false'", "a DEFAULT 9007199254740993")],
    ],
)
def test_only_a_default_that_would_differ_is_respelt(column, stable):
    assert with_stable_default(f"ALTER TABLE t ADD {column}") == f"ALTER TABLE t ADD {stable}"


def test_temporary_files_go_beside_the_data_only_for_lack_of_a_better_place(tmp_path, monkeypatch):
    def chosen():
        return choose_temporary_folder(db, tmp_path), db.execute("PRAGMA temp_store_directory").fetchall()

    for name in ("TMPDIR", "SQLITE_TMPDIR"):
        monkeypatch.delenv(name, raising=False)
    with closing(sqlite3.connect(":memory:")) as db:
        try:
            monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=9))
            assert chosen()[1] == []
            monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(total=folder == tmp_path))
            assert chosen() == (tmp_path, [(str(tmp_path),)])
            db.execute("PRAGMA temp_store_directory = ''")
            monkeypatch.setenv("TMPDIR", str(tmp_path.parent))
            assert chosen() == (tmp_path.parent, [])
            monkeypatch.setattr(os, "access", lambda *_: False)
            assert chosen() == (tmp_path, [(str(tmp_path),)])
        finally:
            db.execute("PRAGMA temp_store_directory = ''")


def test_a_subclass_may_have_helpers_with_everyday_names():
    names = {"_write", "_query", "_copy", "_timed", "_roll_back", "_dry_run", "_slow_query"}
    assert names.isdisjoint(dir(epaxos.SqliteMachine))
