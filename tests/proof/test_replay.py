"""The code does only what the specification allows, and the replay notices the mutants that do something else."""

from collections import Counter

import pytest

from epaxos.protocols.epaxos import coordinator
from epaxos.protocols.epaxos.messages import ValidatePart
from tests.proof import mutants
from tests.proof.interpreter import Refused
from tests.proof.logic import Logic
from tests.proof.mutants import PROFILES, RULE_MUTANTS, SHOWN_BY, UNSEEN, refusal
from tests.proof.runs import SCENARIOS, TWO_CORES, replay_scenario, replay_walk
from tests.proof.spec import source

pytestmark = pytest.mark.slow


def test_the_scenarios_follow_the_specification_and_take_all_its_actions() -> None:
    taken: Counter[str] = Counter()
    for path in sorted(SCENARIOS.glob("*.txt")):
        if path.stem != TWO_CORES:
            taken += replay_scenario(path.stem)
    assert set(taken) == {*Logic(source()).roles["action"], ValidatePart.__name__}


def test_two_cores_are_outside_the_proof() -> None:
    with pytest.raises(Refused, match="one core"):
        replay_scenario(TWO_CORES)


@pytest.mark.parametrize(("n", "count"), [(3, 150), (4, 50), (5, 250), (7, 50)])
def test_random_walks_follow_the_specification(n: int, count: int) -> None:
    taken = sum((replay_walk(n, number) for number in range(count)), Counter[str]())
    assert {"decide_fast", "form_union", "keep", "repeat_vote"} <= set(taken)


def test_a_fast_decision_that_is_not_synced_is_noticed_without_a_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordinator, "have_required_agreed", lambda *_: True)
    with pytest.raises(Refused, match="durable or has its required acceptors"):
        replay_scenario("s26-reads-of-two-keys")


def test_a_mutant_that_only_harms_progress_is_not_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mutants, "WALKS_MAX", 10)
    assert refusal(RULE_MUTANTS["defers-for-ever"]) == ""


@pytest.mark.parametrize("name", [name for name in RULE_MUTANTS if name not in UNSEEN])
def test_the_replay_notices_a_mutant(name: str) -> None:
    mutant = RULE_MUTANTS[name]
    assert refusal(mutant), f"show it in a scenario, or give the reason in UNSEEN of mutants.py: {mutant.story}"


def test_the_tables_of_mutants_name_only_those_that_exist() -> None:
    assert UNSEEN.keys() <= RULE_MUTANTS.keys()
    assert {*SHOWN_BY, *PROFILES} <= RULE_MUTANTS.keys() - UNSEEN.keys()
