"""The seeds of the loads `bootstraps` and `first_starts` find each rule that is taken out."""

import re

import pytest

from epaxos.cli.app import run
from tests.search.operations.older import older
from tests.search.operations.seeds import run_seeds

MUTANTS = {
    "tables-are-not-compared": ("disk_table.DiskTable.dispute", lambda *_: "", "different tables|two histories", 10),
    "the-union-is-not-stored": ("disk_table.DiskTable.unrecorded", lambda *_: {}, "different tables", 10),
    "reports-have-no-table": ("disk_table.DiskTable.reported", lambda _: (), "different tables", 41),
    "a-refused-start-marks": ("rollback_check.RollbackCheck._has_taken_part", True, "refused start marks", 13),
    "messages-name-no-choice": ("disk_table._CHOOSE", "Mount the other disk", "do not lead to a whole cluster", 10),
}
"""What is replaced, its replacement, the violation, and the seed at which the search begins."""


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_bootstraps_load_finds_a_planted_bug(mutant, monkeypatch):
    name, bug, complaint, first = MUTANTS[mutant]
    monkeypatch.setattr(f"epaxos.node.peers.{name}", bug)
    results = run_seeds(run, range(first, 301), load="bootstraps")
    found = next((each for each in results if re.search(complaint, each.violation)), None)
    assert found is not None
    print(mutant, "dies in seed", found.seed)


FIRST_START_MUTANTS = {
    "a-majority-bootstraps": ("rollback_check.Bootstrap", older, "write is lost|one id", 1),
    "a-link-before-all-have-the-id": ("bootstrap.Bootstrap._lacking_id", lambda _: [], "write is lost", 85),
    "a-lost-disk-is-awaited": ("bootstrap.Bootstrap._is_settled", lambda *_: False, "does not end in service", 1),
    "every-cluster-has-one-id": ("bootstrap.new_cluster_id", lambda _: "same", "one id", 1),
}
"""As `MUTANTS`."""


@pytest.mark.slow
@pytest.mark.parametrize("mutant", FIRST_START_MUTANTS)
def test_first_starts_load_finds_a_planted_bug(mutant, monkeypatch):
    name, bug, complaint, first = FIRST_START_MUTANTS[mutant]
    monkeypatch.setattr(f"epaxos.node.peers.{name}", bug)
    results = run_seeds(run, range(first, 301), load="first_starts")
    found = next((each for each in results if re.search(complaint, each.violation)), None)
    assert found is not None
    print(mutant, "dies in seed", found.seed)
