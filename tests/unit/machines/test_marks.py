"""The rule of a `DatabaseMachine`, on sqlite3. `test_database_matrix.py` has the other drivers."""

from contextlib import closing, contextmanager, suppress
from itertools import cycle

import pytest

import epaxos
from epaxos.machines.marks import BrokenRule, MarkGuard
from epaxos.testing import MachineFault, check_machine
from tests.support.tallies import Tally


@pytest.fixture
def machine():
    with closing(Tally()) as machine:
        yield machine


@pytest.fixture
def guard(machine):
    (guard := MarkGuard(machine)).start(machine.committed())
    return guard


def test_start_refuses_a_committed_mark(machine, guard):
    guard.apply(b"add commit", is_query=False)
    with pytest.raises(BrokenRule, match=r"has committed by itself.*move its database aside"):
        MarkGuard(machine).start(machine.committed())


def test_rollback_after_commit_in_apply_is_noticed_before_the_refusal(guard):
    guard.apply(b"add commit", is_query=False)
    guard.apply(b"add", is_query=False)
    with pytest.raises(BrokenRule, match="has lost a transaction"):
        guard.apply(b"rollback refuse", is_query=False)


@pytest.mark.parametrize("step", ["read", "write", "view", "load", "commit"])
def test_forgotten_commit_fails_the_next_step_and_all_later_ones(machine, guard, step):
    older = machine.db.serialize()
    guard.apply(b"add", is_query=False)
    guard.commit(b"first")
    view, newer = guard.frozen_view(), machine.db.serialize()
    machine.db.deserialize(older)
    steps = {
        "read": lambda: guard.apply(b"get", is_query=True),
        "write": lambda: guard.apply(b"add", is_query=False),
        "view": lambda: list(view),
        "load": lambda: guard.load([b"7"]),
        "commit": lambda: guard.commit(b"second"),
    }
    with pytest.raises(BrokenRule):
        steps.pop(step)()
    machine.db.rollback()
    machine.db.deserialize(newer)
    for later in steps.values():
        with pytest.raises(BrokenRule):
            later()
    assert machine.get() == 1


def test_guard_adds_one_statement_to_a_write_and_two_to_its_transaction(machine, guard):
    machine.db.set_trace_callback((statements := []).append)
    machine.asks_for_commit = True
    for _ in range(10):
        guard.apply(b"add", is_query=False)
    assert len([each for each in statements if "tally" not in each and "BEGIN" not in each]) == 10 + 2
    guard.commit(b"position")
    assert not machine.asks_for_commit


def test_frozen_view_keeps_its_copy_and_leaves_no_transaction_open(machine, guard):
    def frozen_view():
        machine.run("CREATE TEMPORARY TABLE copy (n)")
        machine.run("INSERT INTO copy SELECT n FROM tally")
        return (b"%d" % machine.run("SELECT n + ? FROM copy", at).fetchone() for at in range(600))

    machine.frozen_view = frozen_view
    view = guard.frozen_view()
    assert not machine.db.in_transaction
    guard.apply(b"add", is_query=False)
    assert list(map(int, view)) == list(range(600))


def autocommit(self):
    (db := Tally.open(self)).isolation_level = None
    return db


@contextmanager
def whole_rollback(self):
    try:
        yield
    except Exception:
        self.db.rollback()
        raise


def check(kind, *commands):
    drawn = cycle(commands)
    return check_machine(lambda: kind(":memory:"), lambda _: (next(drawn), [], [b"n"]), count=len(commands))


@pytest.mark.parametrize(
    ("name", "method", "finding"),
    [
        ("open", autocommit, "autocommit is on"),
        ("move_position", lambda self, old, new: self.run("UPDATE replica SET place = ?", new), "does not compare"),
        ("move_position", lambda *given: Tally.move_position(*given) and None, "does not return True"),
        ("read_position", lambda self: b"", "`read_position` does not return"),
        ("savepoint", lambda self: self.db, "`savepoint` or `move_position` commits"),
        ("savepoint", lambda self: suppress(Exception), "hides an exception"),
        ("savepoint", whole_rollback, "rolls back the whole transaction"),
        ("commit", lambda self, position: None, "overrides `commit`"),
    ],
)
def test_wrong_method_is_refused_and_leaves_the_database_usable(name, method, finding, tmp_path):
    wrong = type("Wrong", (Tally,), {name: method})
    with closing(wrong(tmp_path / "db")) as machine, pytest.raises(BrokenRule, match=finding):
        MarkGuard(machine).start(machine.committed())
    with closing(Tally(tmp_path / "db")) as machine:
        assert machine.committed() == b""
    with pytest.raises(MachineFault, match=finding) as caught:
        check(wrong, b"add")
    assert "restart" not in str(caught.value)


@pytest.mark.parametrize("commands", [[b"add"], [b"get", b"seven"]])
def test_check_machine_finds_a_cache(commands):
    class Cached(Tally):
        n = 0

        def get(self):
            return self.n

        def put(self, n):
            super().put(n)
            self.n = n

        def seven(self):
            self.put(7)

    with pytest.raises(MachineFault, match="a cache"):
        check(Cached, *commands)


@pytest.mark.parametrize("end", [b"commit", b"rollback"])
def test_check_machine_finds_a_load_that_ends_the_transaction(end):
    class Ending(Tally):
        def load(self, chunks):
            self.apply(end)
            super().load(chunks)

    with pytest.raises(MachineFault, match="in `load`"):
        check(Ending, b"add")


@pytest.mark.parametrize("bases", [(Tally,), (Tally, epaxos.VersionedMachine), (epaxos.VersionedMachine, Tally)])
def test_database_machine_has_versions_with_any_order_of_bases(bases):
    machine = type("Second", bases, {"machine_version": 2})()
    assert isinstance(machine, epaxos.VersionedMachine) and machine.version_in_force == 2
    machine.version_in_force = 1
    assert machine.version_in_force == 1


def test_idle_connection_is_replaced_unless_its_last_commit_is_missing(tmp_path):
    with closing(Tally(tmp_path / "db")) as machine:
        (guard := MarkGuard(machine)).start(machine.committed())
        older = (tmp_path / "db").read_bytes()
        for count in 1, 2:
            machine.db.close()
            guard.apply(b"add", is_query=False)
            guard.commit(b"%d" % count)
            machine.db.close()
            assert guard.read(machine.get) == count
        machine.db.close()
        (tmp_path / "db").write_bytes(older)  # a standby that was behind
        with pytest.raises(BrokenRule, match="has lost a transaction"):
            guard.apply(b"add", is_query=False)


def test_connection_with_a_write_in_it_is_not_replaced(tmp_path):
    with closing(Tally(tmp_path / "db")) as machine:
        (guard := MarkGuard(machine)).start(machine.committed())
        guard.apply(b"add", is_query=False)
        machine.db.close()
        with pytest.raises(BrokenRule):
            guard.commit(b"position")


def test_view_fails_if_its_connection_was_replaced(tmp_path):
    with closing(Tally(tmp_path / "db")) as machine:
        (guard := MarkGuard(machine)).start(machine.committed())
        view = guard.frozen_view()
        machine.db.close()
        with pytest.raises(ConnectionError, match="during a snapshot"):
            list(view)
        assert list(guard.frozen_view())
