"""The load `embedded` finds the faults of rollbacks and of rising limits, and its long lives find none."""

import re

import pytest

from epaxos.cli.app import run
from epaxos.testing.operations.seeds import run_seed, run_seeds

WRONG_STATE = "misses an acknowledged write|had another result"


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "bug", "complaint"),
    [
        ("epaxos.engine.apply.applier.Applier.own_machine", None, WRONG_STATE),
        ("epaxos.shell.own_format.FormatSearch.prepare", lambda self, driver: False, "cannot go back"),
        ("epaxos.shell.driver.FRAME_BYTES_MAX", 2 << 20, "a large write fails"),
    ],
)
def test_seeds_find_a_removed_rule(name, bug, complaint, monkeypatch):
    monkeypatch.setattr(name, bug)
    seeds = run_seeds(run, range(1, 301), load="embedded")
    found = next((each for each in seeds if re.search(complaint, each.violation)), None)
    assert found is not None
    print(found.seed, found.violation)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(174, id="a replica starts while a voter with an undecided instance is down"),
        pytest.param(9300412, id="a voter of a new cluster crashes before the switch"),
        pytest.param(9300459, id="an outdated read replica goes back a format"),
        pytest.param(9300688, id="a voter that never started is replaced"),
    ],
)
@pytest.mark.slow
def test_embedded_seed_with_a_rare_situation(seed):
    assert not run_seed(run, seed, load="embedded").violation


@pytest.mark.parametrize(
    "seed", [pytest.param(each, marks=pytest.mark.slow if each <= 5 else pytest.mark.long) for each in range(1, 61)]
)
def test_embedded_life_of_twenty_steps(seed, monkeypatch):
    monkeypatch.setattr("epaxos.testing.operations.embedded.steps.STEPS_A_LIFE", (20, 20))
    result = run_seed(run, seed, load="embedded")
    print(*result.story, sep="\n")
    assert not result.violation and len(result.steps) >= 20
