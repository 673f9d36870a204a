"""Mutants must fit the code they sabotage, and each must die: here, or in a scenario."""

import json
from pathlib import Path

import pytest

from epaxos.errors import ConfigError
from epaxos.protocols.registry import BASELINES
from epaxos.testing.scenarios.arguments import ScenarioError
from epaxos.testing.scenarios.files import differences
from epaxos.testing.sim.faults import draw
from epaxos.testing.sim.random_streams import RandomStreams
from tests.mutants import search
from tests.mutants.by_seeds import MUTANTS, Mutant, run_mutant, scenario_under
from tests.search.cli import run
from tests.search.commands.mutants import chosen
from tests.support.modules import MODULES


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_every_mutant_still_fits_the_code(mutant: Mutant) -> None:
    for module, old, new in mutant.edits:
        assert MODULES[module].read_text().count(old) == 1, f"{module}: {old!r}"
        assert mutant.pure or not module.startswith("epaxos._ext."), "compiled code cannot be edited"
        assert old != new


def test_mutants_have_unique_names_and_descriptions() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len({mutant.story for mutant in MUTANTS}) == len(MUTANTS)
    assert len(MUTANTS) >= 20


@pytest.mark.parametrize("mutant", search.SEARCHED, ids=lambda mutant: mutant.name)
def test_a_mutant_dies(mutant: Mutant) -> None:
    found = search.kill(mutant, search.stored_seeds().get(mutant.name))
    assert found.killed_by is not None, f"{mutant.name} lived through {found.seeds} seeds or walks: {mutant.story}"
    assert found.seed is not None
    if mutant.invariant:
        played = sum(
            set(mutant.needs) <= set(draw(RandomStreams(seed), mutant.n).kinds) for seed in range(found.seed + 1)
        )
        assert found.killed_by.startswith(f"{mutant.invariant}:") and played <= 100


def test_a_stale_killing_seed_is_replaced_by_a_search(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    runs = (search.kill(each, None) for each in search.SEARCHED if each.quick and each.protocol == "raft")
    found = next(each for each in runs if each.seed)  # its mutant survives seed 0
    mutant = found.mutant
    assert found.seeds == found.seed + 1
    assert search.kill(mutant, found.seed).seeds == 1
    monkeypatch.setattr(search, "STORE", store := tmp_path / "seeds.json")
    store.write_text(json.dumps({mutant.name: 0, "a-deleted-mutant": 1}))
    search.main([mutant.name], standalone_mode=False)
    assert search.stored_seeds() == {mutant.name: found.seed}


def test_a_search_fails_if_a_mutant_survives_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "MUTANTS", [Mutant(name="harmless", story="", edits=(), n=3)])
    monkeypatch.setattr(search, "SEEDS_MAX", 1)
    with pytest.raises(SystemExit, match="harmless survived"):
        search.main(["--from", "1"], standalone_mode=False)


@pytest.mark.parametrize("load", sorted({mutant.load for mutant in MUTANTS}))
def test_the_seeds_of_mutants_pass_without_an_edit(load: str) -> None:
    unchanged = Mutant(name="", story="", edits=(), n=3, load=load)
    assert run_mutant(unchanged, first=0, seeds_max=3).killed_by is None


def test_a_mutant_of_a_load_without_scenarios_is_shrunk_and_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["mutants", "offsets-that-count-copies", "--tell"]) == 0
    assert "there is no scenario file of it: a scenario file has only the key-value" in capsys.readouterr().out


def test_hardly_any_mutant_needs_an_invariant_of_the_inside() -> None:
    """A figure that must not grow unseen: one that shows outside is worth more."""
    assert sum(mutant.inside for mutant in MUTANTS if mutant.protocol not in BASELINES) <= 13
    assert sum(mutant.inside for mutant in MUTANTS if mutant.protocol in BASELINES) <= 10


def test_what_killed_a_mutant_is_told_as_a_scenario_that_it_alone_obeys(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["mutants", "candidate-thrown-away", "--tell"]) == 0
    path = tmp_path / "told.txt"
    path.write_text(capsys.readouterr().out)
    text = path.read_text()
    assert text.startswith("# ") and "\ncluster 5" in text and "\nWRONG: " in text
    assert not scenario_under(next(each for each in MUTANTS if each.name == "candidate-thrown-away"), path)
    try:
        assert "+" in differences(path), "correct code does something else"
    except ScenarioError as error:
        assert "no such message is under way" in str(error)


def test_a_mutant_that_dies_in_a_walk_is_told_by_its_way(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["mutants", "any-competitor-wins", "--tell", "--json"]) == 0
    assert "agreement" in json.loads(capsys.readouterr().out)["scenario"]


def test_a_mutant_that_only_stalls_yields_no_scenario(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["mutants", "raft-never-sent-again", "--tell"]) == 0
    assert "there is no scenario file of it: catch_up" in capsys.readouterr().out


def test_one_mutant_is_told_of_at_a_time(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["mutants", "--quick", "--tell"]) == 2
    assert "--tell is about one mutant" in capsys.readouterr().err
    assert run(["mutants", "applied-again", "--tell", "--times", "2"]) == 2


def test_mutants_are_chosen_by_name_and_protocol_and_an_unknown_one_is_refused() -> None:
    with pytest.raises(ConfigError, match="no-such-bug"):
        chosen(["no-such-bug"], quick=False)
    assert [mutant.name for mutant in chosen(["applied-again"], quick=True)] == ["applied-again"]
    assert {mutant.protocol for mutant in chosen([], quick=False, protocol="raft")} == {"raft"}
