"""Both sides of the bounds of replicated SQLite."""

import sqlite3
from contextlib import closing

import pytest

import epaxos
from epaxos.sqlite import snapshots, statements, wal
from tests.support.sql import query, write


@pytest.fixture
def machines(tmp_path):
    with (
        closing(epaxos.SqliteMachine(tmp_path / "1.db")) as one,
        closing(epaxos.SqliteMachine(tmp_path / "2.db")) as two,
    ):
        yield one, two


def test_a_random_blob_is_bounded(machines):
    assert write(machines[0], "SELECT length(randomblob(1048576))") == [(1 << 20,)]
    with pytest.raises(epaxos.Refused, match="at most 1048576"):
        write(machines[0], "SELECT length(randomblob(1048577))")


def test_statements_run_alike_after_their_cache_was_emptied(machines, monkeypatch):
    monkeypatch.setattr(statements, "PREPARED_BYTES_MAX", 1_000)
    write(machines[0], "CREATE TABLE t (n)")
    for number in range(3):
        write(machines[0], "INSERT INTO t VALUES (1)", f"INSERT INTO t VALUES (10) -- {str(number) * 600}")
    assert query(machines[0], "SELECT sum(n) FROM t") == [(33,)]


def test_a_snapshot_has_all_rows_of_a_long_table_and_of_the_widest(machines):
    one, two = machines
    columns = ",".join(f"c{number} DEFAULT {number}" for number in range(snapshots.COLUMNS_MAX))
    write(one, f"CREATE TABLE wide ({columns})", "INSERT INTO wide DEFAULT VALUES", "CREATE TABLE long (data)")
    write(one, *["INSERT INTO long VALUES (zeroblob(40000))"] * 5)
    one.commit(b"1")
    two.load(one.frozen_view())
    assert query(two, "SELECT * FROM wide") == [tuple(range(snapshots.COLUMNS_MAX))]
    assert query(two, "SELECT sum(length(data)) FROM long") == [(200_000,)]


def test_the_result_of_a_statement_is_bounded(machines, monkeypatch):
    monkeypatch.setattr(statements, "RESULT_BYTES_MAX", 1_000)
    assert write(machines[0], "SELECT zeroblob(500)") == [(bytes(500),)]
    with pytest.raises(epaxos.Refused, match="ask with LIMIT"):
        write(machines[0], "SELECT zeroblob(2000)")


def test_a_long_wal_is_moved_into_the_file_until_little_is_left(tmp_path, monkeypatch):
    with closing(sqlite3.connect(path := tmp_path / "1.db", isolation_level=None)) as db:
        db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (data)")
        mover = wal.Wal(db, path)
        monkeypatch.setattr(wal, "PAGES", 10)
        db.execute("INSERT INTO t VALUES (zeroblob(200000))")
        assert path.stat().st_size < 200_000
        mover.move()
        assert path.stat().st_size > 200_000
