"""Machines in the styles that people write, on a real PostgreSQL. The guard must keep each of them working."""

import importlib
from contextlib import closing, suppress

import pytest

import epaxos
from epaxos.machines.durable import MachineDatabase
from epaxos.machines.hosted import HostedMachine
from epaxos.machines.interface import LostTransaction
from tests.support.database_servers import Postgres

pytestmark = pytest.mark.e2e
SERIALIZABLE = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"


@pytest.fixture(scope="module")
def dsn():
    with Postgres.running() as server:
        yield f"host={server.folder} user=test dbname=postgres"


class Plain(epaxos.DurableStateMachine):
    driver = "psycopg"

    def __init__(self, dsn):
        self.db, self.has_begun = importlib.import_module(self.driver).connect(dsn), False
        self.run("CREATE TEMPORARY TABLE numbers (n int)")
        self.db.commit()

    def run(self, sql):
        (cursor := self.db.cursor()).execute(sql)
        return cursor

    def begin(self):
        pass

    def end(self):
        self.db.commit()

    def apply(self, command):
        if not self.has_begun:
            self.begin()
            self.has_begun = True
        self.run(command.decode())
        return b""

    def commit(self, position):
        self.db.cursor().execute("SELECT 1")
        self.end()
        self.has_begun = False

    def committed(self):
        self.db.rollback()
        self.has_begun = False
        return b""

    def close(self):
        self.db.close()


class OldDriver(Plain):
    driver = "psycopg2"


class SetsSession(OldDriver):
    def begin(self):
        self.db.set_session(isolation_level="SERIALIZABLE")


class SetsTransaction(Plain):
    def begin(self):
        self.run(SERIALIZABLE)


class Autocommit(Plain):
    def begin(self):
        self.db.autocommit = True
        self.run("BEGIN")


class BlockByHand(Plain):
    def begin(self):
        self.block = self.db.transaction()
        self.block.__enter__()
        self.run(SERIALIZABLE)

    def end(self):
        self.block.__exit__(None, None, None)


class Blocks(Plain):
    def apply(self, command):
        with self.db.transaction():
            self.run(SERIALIZABLE)
            return super().apply(command)


class UndoneBlocks(Plain):
    def apply(self, command):
        if command == WRITE:
            with self.db.transaction() as block:
                super().apply(command)
                raise importlib.import_module("psycopg").Rollback(block)
            with self.db.transaction(), suppress(self.db.DataError):
                super().apply(command + b"; " + FAILING)
            with suppress(self.db.DataError), self.db.transaction():
                super().apply(command + b"; " + FAILING)
            with self.db.transaction(force_rollback=True):
                super().apply(command)
        return super().apply(command)


WRITE, READ, FAILING = b"INSERT INTO numbers VALUES (1)", b"SELECT 1", b"SELECT 1 / 0"
STYLES = Plain, OldDriver, SetsSession, SetsTransaction, Autocommit, BlockByHand, Blocks, UndoneBlocks


def guard_of(machine):
    guard = HostedMachine(machine, None, lambda *_: None).guard
    MachineDatabase(machine, guard, None, int).committed()
    return guard


@pytest.mark.parametrize("style", STYLES)
def test_a_crash_keeps_exactly_the_committed_writes(dsn, style):
    with closing(style(dsn)) as machine:
        guard = guard_of(machine)
        for commands in (WRITE, READ, WRITE), (READ, WRITE), (WRITE, FAILING, WRITE):
            for command in commands:
                with suppress(machine.db.DataError):
                    guard.apply(command, is_query=command != WRITE)
            guard.commit(b"position")
        guard.apply(WRITE, is_query=False)
        machine.run("ROLLBACK")
        assert machine.run("SELECT count(*) FROM numbers").fetchone() == (5,)


@pytest.mark.parametrize("style", [Plain, OldDriver, Autocommit, BlockByHand])
def test_a_rollback_of_earlier_commands_stops_the_replica(dsn, style):
    with closing(style(dsn)) as machine:
        (guard := guard_of(machine)).apply(WRITE, is_query=False)
        with pytest.raises(LostTransaction):
            guard.apply(b"ROLLBACK", is_query=False)


@pytest.mark.parametrize("style", [Plain, OldDriver])
def test_the_transaction_of_a_read_has_no_idle_timeout(dsn, style):
    with closing(style(f"{dsn} options=-cidle_in_transaction_session_timeout=1h")) as machine:
        guard_of(machine).apply(READ, is_query=True)
        assert machine.run("SHOW idle_in_transaction_session_timeout").fetchone() == ("0",)


@pytest.mark.parametrize("later", [b"ROLLBACK", b"SET TRANSACTION ISOLATION LEVEL READ COMMITTED", WRITE])
def test_stop_after_a_block_that_did_not_commit_names_guarded_connections(dsn, later):
    with closing(Blocks(dsn)) as machine:
        machine.run("ALTER TABLE numbers ADD UNIQUE (n) DEFERRABLE INITIALLY DEFERRED; COMMIT")
        (guard := guard_of(machine)).apply(WRITE, is_query=False)
        machine.apply = lambda command: Plain.apply(machine, command)
        with pytest.raises(epaxos.MachineError, match="guarded_connections"):
            guard.apply(later, is_query=False)
            guard.commit(b"position")


@pytest.fixture(params=["psycopg", "psycopg2", "sqlite"])
def engine(request, dsn, tmp_path):
    sa = pytest.importorskip("sqlalchemy", reason="SQLAlchemy is missing: `.ci/install programs` installs it")
    if (driver := request.param) == "sqlite":
        engine = sa.create_engine(f"sqlite:///{tmp_path}/db")
    else:
        engine = sa.create_engine(
            f"postgresql+{driver}://", creator=lambda: importlib.import_module(driver).connect(dsn)
        )
    with engine.begin() as db:
        db.exec_driver_sql("DROP TABLE IF EXISTS labels")
        db.exec_driver_sql("CREATE TABLE labels (n int PRIMARY KEY)")
    yield engine
    engine.dispose()


class Orm(Plain):
    """Stores each number once, through SQLAlchemy."""

    def __init__(self, engine):
        self.sa, self.orm = map(importlib.import_module, ["sqlalchemy", "sqlalchemy.orm"])
        self.engine = engine
        self.db = self.connect()

    def connect(self):
        return self.orm.Session(self.engine)

    def run(self, sql):
        return self.db.execute(self.sa.text(sql))

    def add(self, n):
        self.run(f"INSERT INTO labels VALUES ({n}) ON CONFLICT DO NOTHING")

    def read(self, sql):
        self.run(sql)

    def apply(self, command):
        if command == b"rollback":
            self.db.rollback()
        elif command.isdigit():
            self.add(int(command))
        else:
            self.read(command.decode())
        return b""

    def commit(self, position):
        self.db.commit()

    def guarded_connections(self):
        return [self.db]  # saves a search, which takes a second in SQLAlchemy


class Core(Orm):
    def connect(self):
        return self.engine.connect()


class Savepoints(Orm):
    def add(self, n):
        with suppress(self.sa.exc.IntegrityError), self.db.begin_nested():
            self.run(f"INSERT INTO labels VALUES ({n}) RETURNING n").all()

    def read(self, sql):
        with self.db.begin_nested():
            self.run(sql)


class CommitsAtOnce(Orm):
    def connect(self):
        return self.orm.Session(self.engine.execution_options(isolation_level="AUTOCOMMIT"))


class Unflushed(Orm):
    def add(self, n):
        if n not in self.db.info:
            table = self.sa.Table("labels", self.sa.MetaData(), self.sa.Column("n", self.sa.Integer, primary_key=True))
            self.db.info[n] = self.orm.registry().map_imperatively(type("Label", (), {}), table).class_
            self.db.add(self.db.info[n](n=n))

    def read(self, sql):
        self.db.flush()
        self.run(sql)


class SessionPerCommit(Orm):
    def commit(self, position):
        self.db.commit()
        self.db.close()
        self.db = self.orm.Session(self.db.bind)


class Scoped(Orm):
    def connect(self):
        return self.orm.scoped_session(super().connect)


class ScopedPerCommit(Scoped):
    def commit(self, position):
        self.db.commit()
        self.db.remove()

    def guarded_connections(self):
        return [self.db()]


class SessionsOnOneConnection(SessionPerCommit):
    def connect(self):
        return self.orm.Session(self.engine.connect())

    def close(self):
        with self.db.bind as connection, self.db:
            assert len(connection.dispatch.commit) <= 1, "listeners pile up"


@pytest.mark.parametrize(
    "style",
    [
        Orm,
        Core,
        Savepoints,
        CommitsAtOnce,
        Unflushed,
        SessionPerCommit,
        SessionsOnOneConnection,
        Scoped,
        ScopedPerCommit,
    ],
)
def test_sqlalchemy_stops_exactly_if_a_rollback_has_lost_a_write(engine, style):
    with closing(style(engine)) as machine:
        guard, has_stopped = guard_of(machine), False
        for commands in (b"1", b"1", b"2"), (b"2", b"rollback"), (b"rollback", b"3"):
            for command in commands:
                guard.apply(command, is_query=False)
            guard.commit(b"position")
        guard.apply(b"4", is_query=False)
        try:
            guard.apply(b"rollback", is_query=False)
        except LostTransaction:
            has_stopped = True
        assert machine.run("SELECT count(*) FROM labels").scalar() == 4 - has_stopped


@pytest.mark.parametrize("style", [Orm, Core, Savepoints, CommitsAtOnce, Unflushed, Scoped, ScopedPerCommit])
def test_a_failed_read_through_sqlalchemy_loses_no_write(engine, style):
    with closing(style(engine)) as machine:
        guard = guard_of(machine)
        for commands in (FAILING, b"1", FAILING, READ, b"2"), (FAILING, FAILING, READ, b"3", FAILING):
            for command in commands:
                with suppress(machine.sa.exc.DataError):
                    guard.apply(command, is_query=not command.isdigit())
            guard.commit(b"position")
        assert machine.run("SELECT count(*) FROM labels").scalar() == 3


@pytest.mark.parametrize("engine", ["psycopg"], indirect=True)
@pytest.mark.parametrize("style", [Orm, Scoped, ScopedPerCommit])
def test_a_session_in_an_attribute_is_watched_and_one_that_apply_opens_is_reported(engine, style):
    with closing(style(engine)) as machine:
        machine.guarded_connections, events = lambda: None, []
        guard = HostedMachine(machine, None, lambda event, _: events.append(event)).guard
        guard.start(machine.committed())
        guard.commit(b"position")
        guard.apply(b"1", is_query=False)
        assert guard.drivers.is_watching
        assert events == ["transaction_unguarded"] * (style is ScopedPerCommit)
