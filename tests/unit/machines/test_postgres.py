"""The guard of a machine on PostgreSQL, against a fake of psycopg with one table of numbers."""

import sys
from contextlib import contextmanager, nullcontext, suppress
from itertools import product
from types import SimpleNamespace

import pytest

import epaxos
from epaxos.machines.durable import MachineDatabase
from epaxos.machines.guards import connections
from epaxos.machines.hosted import HostedMachine
from epaxos.machines.interface import LostTransaction

IDLE, BUSY, OPEN, ABORTED = range(4)


class Connection:
    Error, ProgrammingError, autocommit, closed = OSError, PermissionError, False, False
    is_shared, times_out = False, True

    def __init__(self):
        self.info = SimpleNamespace(transaction_status=IDLE, parameter_status={}.get)
        self.stored, self.pending, self.savepoints, self.outcomes = 0, 0, [], []

    def cursor(self, row_factory=None):
        return self

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def execute(self, sql):
        assert self.info.transaction_status != BUSY, "psycopg waits forever"
        was_aborted, self.info.transaction_status = self.info.transaction_status == ABORTED, ABORTED
        match sql.replace("(", " ").replace(")", " ").split():
            case ["ROLLBACK", "TO", _] if self.savepoints:
                self.pending = self.savepoints[-1]
            case _ if was_aborted:
                raise self.Error("the transaction is aborted")
            case ["SAVEPOINT", _]:
                self.savepoints.append(self.pending)
            case ["RELEASE", _] if self.savepoints:
                self.savepoints.pop()
            case ["INSERT", *_]:
                self.pending += 1
            case ["SELECT", "count", *_] | ["SHOW", _]:
                self.value = self.stored + self.pending
            case ["SELECT", "txid_current_if_assigned", *_]:
                self.times_out = "idle_in_transaction_session_timeout" not in sql
                self.value = len(self.outcomes) if self.pending else None
            case ["SELECT", "txid_status", xid, *_]:
                self.value = self.outcomes[int(xid)]
            case ["SELECT", "pg_try_advisory_lock", *_]:
                self.value = not self.is_shared
            case _:
                raise self.Error(sql)
        self.info.transaction_status = OPEN

    def fetchone(self):
        return (self.value,)

    def rollback(self):
        self.info.transaction_status = ABORTED
        self.commit()

    def commit(self):
        self.times_out = True
        self.outcomes.append(self.info.transaction_status != ABORTED)
        self.stored += self.pending * self.outcomes[-1]
        self.pending, self.savepoints, self.info.transaction_status = 0, [], IDLE

    @contextmanager
    def transaction(self):
        is_outermost = self.info.transaction_status == IDLE
        yield
        if is_outermost:
            self.commit()


class Rows(epaxos.DurableStateMachine):
    def __init__(self, db):
        self.db = db

    def count(self):
        cursor = self.db.cursor()
        cursor.execute("SELECT count(*) FROM numbers")
        return cursor.fetchone()[0]

    def apply(self, command):
        for step in command.split():
            if step == b"add":
                with getattr(self.db, "transaction", nullcontext)():
                    self.db.cursor().execute("INSERT INTO numbers VALUES (1)")
            elif step == b"refuse":
                raise epaxos.Refused("no")
            else:
                getattr(self if step in (b"count", b"save") else self.db, step.decode())()
        return b""

    def save(self):
        self.db.cursor().execute("SELECT 1 / 0")

    def load(self, chunks):
        self.apply(b"rollback count add")

    def commit(self, position):
        self.db.commit()

    def committed(self):
        self.db.rollback()
        self.count()
        return b""

    def close(self):
        pass


@pytest.fixture
def db(monkeypatch):
    monkeypatch.setitem(sys.modules, "psycopg", SimpleNamespace(Connection=Connection, Transaction=id))
    return Connection()


def started(machine, warn=pytest.fail):
    hosted = HostedMachine(machine, None, warn)
    MachineDatabase(machine, hosted.guard, None, int).committed()
    return hosted


def test_postgres_transaction_survives_failed_reads_and_never_times_out(db):
    hosted, added = started(machine := Rows(db)), 0
    assert not db.times_out
    for steps in product([b"add", b"count", b"save", "snapshot", "commit"], repeat=3):
        for step in steps:
            if step == "commit":
                hosted.guard.commit(b"position")
            else:
                with pytest.raises(db.Error) if step in (b"save", "snapshot") else nullcontext():
                    hosted.freeze() if step == "snapshot" else hosted.guard.apply(step, is_query=step != b"add")
            added += step == b"add"
            assert (db.info.transaction_status, db.times_out) == ((IDLE, True) if step == "commit" else (OPEN, False))
    hosted.guard.apply(b"add", is_query=False)
    db.rollback()
    assert machine.count() == added


@pytest.mark.parametrize("is_query", [False, True])
@pytest.mark.parametrize("command", [b"rollback", b"rollback refuse", b"rollback add", b"rollback count"])
def test_postgres_rollback_of_earlier_commands_stops_the_replica(db, command, is_query):
    guard = started(Rows(db)).guard
    with suppress(epaxos.Refused):
        guard.apply(b"rollback refuse", is_query)  # there is nothing to lose yet
    guard.apply(b"add", is_query=False)
    with pytest.raises(LostTransaction, match="has rolled back the transaction"):
        guard.apply(command, is_query)
    with pytest.raises(LostTransaction):
        guard.commit(b"position")


def test_postgres_commit_in_apply_is_a_warning(db):
    events = []
    guard = started(Rows(db), lambda event, _: events.append(event)).guard
    for command in (b"add commit", b"add", b"add commit", b"rollback"):
        guard.apply(command, is_query=False)
    assert events == ["apply_ends_transaction"]


@pytest.mark.parametrize("found", [b"", b"own", b"foreign"])
def test_postgres_shared_schema_is_a_warning_and_shared_tables_stop_the_replica(db, found):
    events, db.is_shared = [], True
    guard = started(machine := Rows(db), lambda event, _: events.append(event)).guard
    assert events == ["database_shared"]
    guard.commit(b"own")
    machine.committed = lambda: found
    with pytest.raises(LostTransaction, match="another replica") if found == b"foreign" else nullcontext():
        guard.apply(b"add", is_query=False)


def test_postgres_machine_finds_its_connection_idle_after_a_commit(db):
    guard, seen = started(Rows(db)).guard, []
    guard.commit(b"position")
    db.look = lambda: seen.append(db.info.transaction_status)
    guard.apply(b"look add", is_query=False)
    assert seen == [IDLE] and not db.stored


@pytest.mark.parametrize("is_query", [False, True])
def test_postgres_half_read_stream_does_not_block_the_guard(db, is_query):
    guard = started(Rows(db)).guard
    guard.apply(b"add", is_query=False)
    db.stream = lambda: setattr(db.info, "transaction_status", BUSY)
    with pytest.raises(epaxos.Refused):
        guard.apply(b"stream refuse", is_query)


@pytest.mark.parametrize("has_written", [False, True])
def test_postgres_load_may_roll_back_but_must_not_be_rolled_back(db, has_written):
    guard = started(Rows(db)).guard
    if has_written:
        guard.apply(b"add", is_query=False)
        guard.load([])
        guard.commit(b"position")
    guard.load([])
    with pytest.raises(LostTransaction):
        guard.apply(b"rollback", is_query=False)


def test_postgres_transaction_aborted_by_a_view_is_not_blamed_on_the_next_write(db):
    guard = started(machine := Rows(db)).guard
    with pytest.raises(db.Error):
        machine.save()
    with pytest.raises(LostTransaction, match="frozen_view"):
        guard.apply(b"add", is_query=False)


def test_postgres_transaction_block_entered_by_hand_still_commits(db):
    class ByHand(Rows):
        def apply(self, command):
            self.block = self.db.transaction()
            self.block.__enter__()
            return super().apply(command)

        def commit(self, position):
            self.db.cursor()
            self.block.__exit__(None, None, None)

    guard = started(machine := ByHand(db)).guard
    db.rollback()
    guard.apply(b"add", is_query=False)
    guard.commit(b"position")
    db.rollback()
    assert machine.count() == 1


@pytest.mark.parametrize("is_named", [False, True])
def test_postgres_guard_follows_guarded_connections(db, is_named):
    machine = Rows(db)
    machine.guarded_connections = lambda: [db] * is_named
    guard = started(machine).guard
    guard.apply(b"count add", is_query=False)
    with pytest.raises(LostTransaction) if is_named else nullcontext():
        guard.apply(b"rollback", is_query=False)


def test_postgres_guard_follows_a_pooled_connection_without_another_search(db, monkeypatch):
    guard = started(machine := Rows(db)).guard
    guard.apply(b"add", is_query=False)
    monkeypatch.setattr(connections, "_search", lambda *_: pytest.fail("a search for each transaction"))
    guard.commit(b"position")
    machine.db = None
    assert not guard.postgres.is_watching
    machine.db = Connection()
    guard.apply(b"add", is_query=False)
    with pytest.raises(LostTransaction):
        guard.apply(b"rollback", is_query=False)


def test_postgres_guard_ignores_an_alias_that_gets_its_own_connection(db):
    machine = Rows(db)
    machine.reader = db
    guard = started(machine).guard
    assert guard.postgres.is_watching
    machine.reader = Connection()
    assert guard.postgres.is_watching
