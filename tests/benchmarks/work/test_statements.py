"""The count that keeps SQL cheap: SQLite parses a statement once, and only then asks the authorizer."""

from contextlib import closing

import epaxos
from epaxos.sqlite import statements
from epaxos.sqlite.commands import CHECKED_WRITE, DRY_RUN, QUERY, call_of
from tests.support.sql import command, write


def test_equal_statements_are_authorized_once(tmp_path, monkeypatch):
    def counted(self, *arguments):
        calls.append(arguments)
        return authorize(self, *arguments)

    calls, authorize = [], statements.Statements._authorize
    monkeypatch.setattr(statements.Statements, "_authorize", counted)
    with closing(epaxos.SqliteMachine(tmp_path / "db")) as machine:
        write(machine, "CREATE TABLE t (a, b)")
        machine.commit(b"1")
        calls.clear()
        counts = []
        for number in range(1_000):
            for kind in (DRY_RUN, CHECKED_WRITE):
                machine.apply(command(call_of([("INSERT INTO t VALUES (?, 1)", [number])]), kind))
            machine.apply(command(call_of([("SELECT b FROM t WHERE rowid = ?", [number])]), QUERY))
            counts.append(len(calls))
        assert counts[-1] == counts[0] > 0
