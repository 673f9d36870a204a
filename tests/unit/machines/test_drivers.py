"""The guard of a machine on PyMySQL or SQLAlchemy, against fakes that count rows."""

import sys
from contextlib import nullcontext, suppress
from itertools import product
from types import SimpleNamespace

import pytest

import epaxos
from epaxos.machines.durable import MachineDatabase, closing_database
from epaxos.machines.guards import connections
from epaxos.machines.guards.guard import Guard
from epaxos.machines.interface import LostTransaction


class Driver:
    ping, stored, pending = None, 0, 0
    server_status, _result = 0, SimpleNamespace(description=None)

    def cursor(self):
        return nullcontext(SimpleNamespace(execute=lambda sql: setattr(self, "setting", sql)))

    def get_autocommit(self):
        return False

    def query(self, sql):
        self.pending += sql == "INSERT"
        self.server_status = int(sql != "CREATE")
        if sql == "CREATE":
            Driver.commit(self)
        return int(sql != "DELETE")

    def commit(self):
        self.stored, self.pending = self.stored + self.pending, 0

    def rollback(self):
        self.pending = 0

    begin, connect = commit, rollback


class Alchemy:
    dialect, closed, invalidated = SimpleNamespace(name="mysql"), False, False
    dispatch = SimpleNamespace(commit=())

    def __init__(self):
        self.driver, self.events, self.info = Driver(), {}, {}
        self.connection = SimpleNamespace(dbapi_connection=self.driver)

    def query(self, sql):
        self.events["before_cursor_execute"](self, None, sql, (), None, False)
        cursor = SimpleNamespace(rowcount=self.driver.query(sql), description=None)
        self.events["after_cursor_execute"](self, cursor, sql, (), None, False)

    def commit(self):
        self.events["commit"](self)
        self.driver.commit()

    def rollback(self):
        self.events["rollback"](self)
        self.driver.rollback()

    connect = rollback


class Rows(epaxos.DurableStateMachine):
    def __init__(self, db):
        self.db, self.position = db, b""

    def apply(self, command):
        if command.isupper():
            self.db.query(command.decode())
            return b""
        getattr(self.db, command.decode())()
        raise epaxos.Refused("taken")

    def commit(self, position):
        if position == b"reconnect":
            self.db.connect()
        self.db.query("UPDATE")
        self.position = position
        self.db.commit()

    def committed(self):
        return self.position

    def close(self):
        pass


@pytest.mark.parametrize("position", [b"plain", b"reconnect"])
@pytest.mark.parametrize(("module", "kind"), [("pymysql.connections", Driver), ("sqlalchemy.engine", Alchemy)])
def test_position_is_stored_exactly_if_no_acknowledged_write_was_lost(monkeypatch, module, kind, position):
    event = SimpleNamespace(listen=lambda db, name, call: db.events.update({name: call}), remove=print)
    monkeypatch.setitem(sys.modules, "sqlalchemy.event", event)
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(Connection=kind))
    for commands in product([b"INSERT", b"SELECT", b"DELETE", b"CREATE", b"commit", b"rollback", b"connect"], repeat=3):
        machine, acknowledged = Rows(kind()), 0
        guard, driver = Guard(machine, print), getattr(machine.db, "driver", machine.db)
        guard.connections = list  # the search for SQLite would take most of the time
        MachineDatabase(machine, guard, None, int).committed()
        assert "wait_timeout" in driver.setting
        with suppress(LostTransaction):
            for command in commands:
                with suppress(epaxos.Refused):
                    guard.apply(command, False)
                    acknowledged += command == b"INSERT"
            guard.commit(position)
        assert bool(machine.position) == (driver.stored + driver.pending == acknowledged), commands


def test_a_connection_that_returns_to_its_pool_keeps_no_listener(monkeypatch):
    monkeypatch.setitem(sys.modules, "pymysql.connections", SimpleNamespace(Connection=Driver))
    guard = Guard(machine := Rows(first := Driver()), print)
    query = first.query
    guard.commit(b"plain")
    assert first.query != query
    machine.db = Driver()
    guard.commit(b"plain")
    assert first.query == query


@pytest.mark.parametrize("named", [None, 0, 1])
def test_any_unwatched_database_is_reported_unless_the_guard_is_off(named):
    machine, events = Rows(Driver()), []
    machine.guarded_connections = lambda: None if named is None else [machine.db] * named
    guard = Guard(machine, lambda event, text: events.append((event, "DatabaseMachine" in text)))
    guard.start(b"")
    guard.apply(b"INSERT", False)
    assert events == [("transaction_unguarded", True)] * (named != 0)


def test_search_takes_no_step_once_it_is_full():
    steps = []

    def step(each, names):
        steps.append(each)
        return [([], names) for _ in range(connections.OBJECTS_MAX)]

    assert connections._search([([], frozenset())], step) == []
    assert len(steps) == 1


@pytest.mark.parametrize("has_failed", [False, True])
def test_error_of_close_is_raised_unless_the_machine_has_failed(has_failed):
    machine = Rows(Driver())
    machine.close = lambda: 1 / 0
    expected = LostTransaction if has_failed else ZeroDivisionError
    with pytest.raises(expected, match="division by zero"), closing_database(machine):
        if has_failed:
            raise LostTransaction("the connection is lost")
