"""The nemesis finds what it looks for."""

import pytest

from tests.search.nemesis.ledger import Ledger, Read, Wrong
from tests.search.nemesis.run import Spec, run


@pytest.fixture
def ledger():
    """Parcels 1 to 3 were acknowledged one after the other, 4 was rejected, and 5 has no outcome."""
    ledger = Ledger()
    for time_s, outcome in enumerate(["done", "done", "done", "rejected"]):
        write = ledger.new_write(["north"], 0, time_s)
        write.outcome, write.ended_s = outcome, time_s + 0.5
    ledger.new_write(["north"], 0, 0)
    return ledger


@pytest.mark.parametrize(
    ("parcels", "finding"),
    [([1, 3], "lost"), ([1, 2, 3, 5, 5], "doubled"), ([2, 1, 3], "follows a later"), ([1, 2, 3, 4], "taken effect")],
)
def test_ledger_finds_a_wrong_list(ledger, parcels, finding):
    with pytest.raises(Wrong, match=finding):
        ledger.check({"north": parcels}, 10)


@pytest.mark.parametrize("finding", ["stale", "dirty", "skipped", "diverged", "moved"])
def test_ledger_finds_a_wrong_observation(ledger, finding):
    {
        "stale": lambda: ledger.reads.append(Read("north", 5, 6, 2)),
        "dirty": lambda: ledger.reads.append(Read("north", 5, 6, 5)),
        "skipped": lambda: ledger.new_run("north").extend([(5, 1), (5, 3)]),
        "diverged": lambda: ledger.check({"north": [1, 5, 2, 3]}, 10),
        "moved": lambda: setattr(ledger.writes[2], "places", [0]),
    }[finding]()
    with pytest.raises(Wrong, match=finding):
        ledger.check({"north": [1, 2, 3]}, 10)


@pytest.mark.e2e
@pytest.mark.parametrize(("planted", "finding"), [("loss", "lost"), ("duplicate", "doubled")])
def test_run_finds_a_planted_bug(planted, finding, tmp_path):
    assert run(Spec(2, recipes=("checkpoint",) * 5, planted=planted), tmp_path).startswith(finding)
