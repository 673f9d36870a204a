"""The guard of transactions watches all connections of a machine, and none of its program."""

import logging
import sqlite3
import threading
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import pytest

from epaxos.machines.durable import MachineDatabase
from epaxos.machines.guards.guard import Guard
from epaxos.machines.interface import DurableStateMachine, LostTransaction
from tests.support.tills import Careless, Till


class Store:
    """A second database, under the same attribute name as that of the machine."""

    __slots__ = ("db",)

    def __init__(self):
        self.db = sqlite3.connect(":memory:")
        self.db.execute("CREATE TABLE t (a)")

    def write(self):
        self.db.execute("INSERT INTO t VALUES (1)")

    def flush(self):
        self.db.commit()

    def notify(self):
        logging.getLogger(__name__).debug("committed")

    @contextmanager
    def transaction(self):
        with self.db:
            yield


def in_transaction(machine):
    with machine.held.transaction():
        pass


def flush_store(store):
    store.db.commit()


def local(store):
    (held := threading.local()).db = store.db
    return held


@pytest.fixture
def stops():
    """Return whether a rollback in the second database stops a machine, and whether its start has warned."""

    def run(hold, in_commit, named=None):
        class Machine(Till):
            def apply(self, command):
                store.write()  # or a request of the program does, in another thread
                return super().apply(command)

            def commit(self, position):
                in_commit(self)
                super().commit(position)

            def guarded_connections(self):
                return named and named(self)

        machine, store, warnings = stack.enter_context(closing(Machine(":memory:"))), Store(), []
        stack.callback(store.db.close)
        machine.held, guard = hold(store), Guard(machine, lambda event, text: warnings.append(event))
        MachineDatabase(machine, guard, None, int).committed()
        has_warned = warnings == ["transaction_unguarded"]
        assert machine.db in guard.connections()
        guard.apply(b"1", is_query=False)
        guard.commit(b"1")
        guard.apply(b"1", is_query=False)
        store.db.rollback()
        try:
            guard.commit(b"2")
        except LostTransaction:
            return True, has_warned
        assert len(store.db.execute("PRAGMA database_list").fetchall()) == 1, "the guard has touched it"
        return False, has_warned

    with ExitStack() as stack:
        yield run


@pytest.mark.parametrize(
    ("hold", "in_commit"),
    [
        (lambda store: store.db, lambda self: self.held.commit()),
        (lambda store: store.db.cursor(), lambda self: self.held.execute("COMMIT")),
        (lambda store: store.db.commit, lambda self: self.held()),
        (lambda store: store, lambda self: self.held.db.commit()),
        (lambda store: store, lambda self: self.held.flush()),
        (lambda store: store, lambda self: flush_store(self.held)),
        (lambda store: store, in_transaction),
        (lambda store: store.flush, lambda self: self.held()),
        (lambda store: partial(store.flush), lambda self: self.held()),
        (lambda store: {"eu": store}, lambda self: [each.flush() for each in self.held.values()]),
        (lambda self: lambda: self.db.commit(), lambda self: self.held()),
        (lambda store: store.db, lambda self: (self.held.commit(), self.held.execute("BEGIN"))),
        (local, lambda self: self.held.db.commit()),
    ],
)
def test_guard_watches_second_connection_that_commit_mentions(hold, in_commit, stops):
    assert stops(hold, in_commit)[0]


@pytest.mark.parametrize(
    ("hold", "in_commit", "warns"),
    [
        (lambda store: store.write, lambda self: None, False),
        (lambda store: store.notify, lambda self: (self.db, self.held()), False),
        (lambda store: store, lambda self: self.held.notify(), True),
        (lambda store: store.db, lambda self: None, True),
    ],
)
def test_guard_leaves_connection_of_program_alone(hold, in_commit, warns, stops):
    assert stops(hold, in_commit) == (False, warns)


@pytest.mark.parametrize("commits", [False, True])
def test_attribute_of_the_machine_does_not_mention_that_of_a_variable(commits, stops):
    app = None

    def hold(store):
        nonlocal app
        app = store

    in_commit = (lambda self: (self.db, app.db.commit())) if commits else (lambda self: (self.db, app.notify()))
    assert stops(hold, in_commit)[0] == commits


def test_guarded_connections_settles_each_doubt(stops):
    hidden = lambda store: store.db, lambda self: vars(self)["held"].commit()
    assert stops(*hidden) == (False, True)
    assert stops(*hidden, lambda self: [self.db, self.held]) == (True, False)
    alike = lambda store: store, lambda self: (self.db, self.held.notify())
    assert stops(*alike) == (True, True)
    assert stops(*alike, lambda self: [self.db]) == (False, False)


@pytest.mark.parametrize("other", ["none", "unused", "target", "audited", "nested", "nested and audited"])
def test_rollback_stops_a_machine_whose_commit_only_reads_its_connection(other):
    class Dumping(Careless):
        def commit(self, position):
            self.dump = repr([position, *self.db.iterdump()])

    class Copying(Dumping):
        def commit(self, position):
            super().commit(position)
            with self.disk:
                self.disk.execute("INSERT INTO t VALUES (?)", [self.dump])

    class Audited(Dumping):
        def apply(self, command):
            store.write()
            return super().apply(command)

        def commit(self, position):
            super().commit(position)
            store.flush()

    class Nested(Copying):
        db = property(lambda self: self.held[0], lambda self, db: setattr(self, "held", [db]))

    class NestedAndAudited(Audited):
        db = Nested.db

    store = Store()
    kind, disk = {
        "none": (Dumping, None),
        "unused": (Dumping, store.db),
        "target": (Copying, store.db),
        "audited": (Audited, None),
        "nested": (Nested, store.db),
        "nested and audited": (NestedAndAudited, None),
    }[other]
    with closing(kind(":memory:")) as machine, closing(store.db):
        machine.disk = disk
        guard = Guard(machine, lambda *_: None)
        guard.start(b"")
        guard.apply(b"5", is_query=False)
        guard.commit(b"1")
        with pytest.raises(LostTransaction):
            guard.apply(b"again", is_query=False)


@pytest.mark.parametrize("writes_first", [False, True])
@pytest.mark.parametrize("method", ["commit", "serialize"])
def test_rollback_stops_a_machine_whose_commit_hides_its_connection(method, writes_first):
    class Hidden(DurableStateMachine):
        __init__, committed, close = Till.__init__, Till.committed, Till.close

        def apply(self, command):
            self.db.execute(command.decode())
            return b""

        def commit(self, position):
            getattr(vars(self)["db"], method)()

    with closing(Hidden(":memory:")) as machine:
        guard = Guard(machine, lambda *_: None)
        guard.start(b"")
        guard.apply(b"UPDATE till SET total = 2" if writes_first else b"SELECT 1", is_query=not writes_first)
        guard.commit(b"1")
        guard.apply(b"UPDATE till SET total = 1", is_query=False)
        with pytest.raises(LostTransaction):
            guard.apply(b"ROLLBACK", is_query=False)
