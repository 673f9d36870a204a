"""A handle's `last_insert_rowid()` at a replica that is too old to report it."""

import pytest

import epaxos
from epaxos.sqlite.last_values import Call

INSERT = ("INSERT INTO sale DEFAULT VALUES", ())
NO_ROWS = [[], 1, 41, []]
USE = ("INSERT INTO line VALUES (last_insert_rowid())", ())


def test_last_insert_rowid_is_refused_until_a_replica_reports_it():
    last = {}
    Call([INSERT], last, writes=True).results([NO_ROWS, NO_ROWS])
    with pytest.raises(epaxos.Rejected, match="too old"):
        Call([USE], last, writes=True)
    Call([INSERT], last, writes=True).results([41, NO_ROWS])
    assert Call([USE], last, writes=True).data
