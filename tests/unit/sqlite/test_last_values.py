"""A handle at a replica that is too old to report `last_insert_rowid()`."""

import pytest

import epaxos
from epaxos.sqlite.last_values import Call

NO_ROWS = [[], 1, 41, []]


def test_a_worker_refuses_a_replica_that_reports_no_rowid():
    last = {}
    Call(["INSERT INTO sale DEFAULT VALUES"], last, writes=True).results([NO_ROWS, NO_ROWS])
    with pytest.raises(epaxos.Rejected, match="too old"):
        Call(["INSERT INTO line VALUES (last_insert_rowid())"], last, writes=True)
