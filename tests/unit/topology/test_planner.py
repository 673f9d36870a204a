"""The planner against the closed forms, and against placements tried one by one."""

import itertools
import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from epaxos.cli import cli
from epaxos.errors import ConfigError
from epaxos.protocols.epaxos.hot_keys.distances import UNANIMOUS_COST
from epaxos.topology import bounds, load
from epaxos.topology.planner import Mix, advice, plan
from epaxos.topology.read_replicas import place

GRYFF = load("gryff5")


def test_with_a_replica_at_every_site_it_is_the_closed_form() -> None:
    epaxos, raft = plan(GRYFF, dict.fromkeys(GRYFF.sites, 1.0), sizes=[5])
    assert epaxos.clients_us == {site: bounds.epaxos_fast_us(GRYFF, site) for site in GRYFF.sites}
    assert (raft.leader, raft.mean_us) == (bounds.best_leader(GRYFF).site, bounds.best_leader(GRYFF).mean_us)
    assert raft.clients_us == {site: bounds.raft_us(GRYFF, site, "CA") for site in GRYFF.sites}


def test_the_best_placement_is_the_best_of_all() -> None:
    weights = {"CA": 2.0, "JP": 1.0}
    (epaxos,) = [choice for choice in plan(GRYFF, weights, sizes=[3]) if choice.protocol == "epaxos"]
    means = []
    for replicas in itertools.combinations(GRYFF.sites, 3):
        placed = GRYFF.only(replicas)
        seen = {
            site: min((GRYFF.between_us(site, r), bounds.epaxos_fast_us(placed, r)) for r in replicas)
            for site in weights
        }
        means.append((2 * sum(seen["CA"]) + sum(seen["JP"])) / 3)
    assert epaxos.mean_us == min(means)


def test_conflicts_cost_a_round_trip_to_the_core_and_raft_nothing() -> None:
    calm, rough = (plan(GRYFF, dict.fromkeys(GRYFF.sites, 1.0), sizes=[5], mix=Mix(share)) for share in (0.0, 0.5))
    of = {(choice.protocol, share): choice for share, all_ in (("calm", calm), ("rough", rough)) for choice in all_}
    assert of["raft", "calm"] == of["raft", "rough"]
    for site in GRYFF.sites:
        fast, hot = bounds.epaxos_fast_us(GRYFF, site), max(GRYFF.between_us(site, at) for at in ("CA", "VA", "OR"))
        assert of["epaxos", "rough"].clients_us[site] == fast + 0.5 * (UNANIMOUS_COST * hot - fast)
    assert of["epaxos", "calm"].core == ("CA", "VA", "OR")
    assert of["epaxos", "calm"].hot_us == pytest.approx(UNANIMOUS_COST * 114_200)


def test_it_says_raft_where_raft_wins() -> None:
    choices = plan(load("gcp13"), {"SG": 1.0}, sizes=[13])
    assert (choices[0].protocol, choices[0].leader) == ("raft", "SG")
    assert advice(choices).startswith("Take raft led from SG")


def test_it_says_epaxos_for_many_voters_since_central_sites_need_no_fast_quorum() -> None:
    matrix = load("gcp13")
    best = plan(matrix, dict.fromkeys(matrix.sites, 1.0), sizes=[13])[0]
    assert best.protocol == "epaxos" and best.clients_us["IA"] < bounds.epaxos_fast_us(matrix, "IA")


def test_the_fixed_quorum_of_a_plan_follows_the_share_of_conflicts() -> None:
    matrix = load("gcp13", ["NL", "UK", "JP", "TW", "DE"])
    weights = dict.fromkeys(matrix.sites, 1.0)
    (calm,), (hot,) = (plan(matrix, weights, sizes=[5], mix=Mix(each), protocols=["epaxos"]) for each in (0, 1))
    assert calm.core != hot.core == ("NL", "UK", "DE") and calm.hot_us == hot.mean_us


def test_the_order_of_many_sites_does_not_matter(tmp_path: Path) -> None:
    near, far = [f"near{at}" for at in range(5)], [f"far{at}" for at in range(15)]
    path, placements = tmp_path / "matrix.csv", []
    line = ["plan", str(path), "--replicas", "7", "--conflicts", "0", "--clients", ",".join(near)]
    for sites in (near + far, far + near):
        pairs = itertools.combinations(sites, 2)
        path.write_text("".join(f"{a},{b},{10 if a in near and b in near else 150}\n" for a, b in pairs))
        choices = json.loads(CliRunner().invoke(cli, [*line, "--json"]).output)["choices"]
        assert choices[0]["mean_us"] == 10_000
        placements.append([(sorted(each["replicas"]), each["leader"]) for each in choices])
    assert placements[0] == placements[1]
    assert "a better placement may exist" in CliRunner().invoke(cli, line).output


@pytest.mark.parametrize("clients", [("CA",), ("CA", "VA", "OR"), ("JP", "OR")], ids="-".join)
def test_plan_breaks_no_tie_by_the_names_of_the_sites(clients: tuple[str, ...]) -> None:
    """A voter that no quorum waits for may be anywhere, and so may the leader of clients between two sites."""
    backwards = {site: f"{9 - sorted(GRYFF.sites).index(site)}{site}" for site in GRYFF.sites}
    renamed = replace(GRYFF, sites=tuple(backwards.values()))
    ours = plan(GRYFF, dict.fromkeys(clients, 1.0), sizes=[2, 3, 4])
    theirs = plan(renamed, {backwards[site]: 1.0 for site in clients}, sizes=[2, 3, 4])
    assert [([*map(backwards.get, each.replicas)], backwards.get(each.leader or "")) for each in ours] == [
        ([*each.replicas], each.leader) for each in theirs
    ]


@pytest.mark.parametrize("size", [3, 5, 9])
def test_the_local_search_comes_close_to_trying_all(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    matrix, weights = load("gcp13"), {"JP": 2.0, "DE": 1.0, "BR": 1.0, "OR": 3.0}
    best = {choice.protocol: choice for choice in plan(matrix, weights, sizes=[size])}
    monkeypatch.setattr("epaxos.topology.planner.PLACEMENTS_MAX", 0)
    for choice in plan(matrix, weights, sizes=[size]):
        assert best[choice.protocol].exhaustive and not choice.exhaustive
        assert 1 <= choice.mean_us / best[choice.protocol].mean_us <= 1.02


@pytest.mark.parametrize(
    ("weights", "sizes", "conflict", "why"),
    [
        ({"XX": 1.0}, [3], 0.0, "no site 'XX'"),
        ({}, [3], 0.0, "no clients"),
        ({"CA": 0.0}, [3], 0.0, "no clients"),
        ({"CA": 1.0}, [6], 0.0, "1 to 5 can be placed"),
        ({"CA": 1.0}, [3], 2.0, "between 0 and 1"),
    ],
)
def test_what_cannot_be_planned_is_refused(
    weights: dict[str, float], sizes: list[int], conflict: float, why: str
) -> None:
    with pytest.raises(ConfigError, match=why):
        plan(GRYFF, weights, sizes=sizes, mix=Mix(conflict))


def test_the_command_prints_a_table_and_advice() -> None:
    shown = CliRunner().invoke(cli, ["plan", "gryff5", "--clients", "CA=3,JP", "--replicas", "3,5"])
    assert shown.exit_code == 0, shown.output
    assert "may be" in shown.output and "Take epaxos at" in shown.output
    value = json.loads(CliRunner().invoke(cli, ["plan", "gryff5", "--json"]).output)
    assert [len(choice["replicas"]) for choice in value["choices"]].count(5) == 2
    assert CliRunner().invoke(cli, ["plan", "gryff5", "--clients", "CA=x"]).exit_code != 0


def test_many_regions_get_few_voters_and_read_replicas_elsewhere() -> None:
    matrix, line = load("gcp13"), ["plan", "gcp13", "--replicas", "5,13"]
    value = json.loads(CliRunner().invoke(cli, [*line, "--json"]).output)
    best, everywhere = value["choices"][0], value["choices"][-1]
    others = [site for site in matrix.sites if site not in best["replicas"]]
    to_voters_us = [min(matrix.between_us(site, voter) for voter in best["replicas"]) for site in others]
    assert (len(best["replicas"]), best["survives"]) == (5, 2)
    assert best["read_replicas"] == {
        "sites": others,
        "stale_read_us": 0,
        "stale_read_without_us": sum(to_voters_us) / 13,
    }
    assert everywhere["read_replicas"]["sites"] == []
    assert f"read replicas (`read_replica = true`) at {' '.join(others)}:" in value["advice"]


def test_read_replicas_go_to_the_costliest_clients_and_to_no_site_without(monkeypatch: pytest.MonkeyPatch) -> None:
    weights = {"CA": 1.0, "VA": 0.0, "IR": 1.0, "JP": 2.0}
    assert place(GRYFF, ["CA"], weights).sites == ("IR", "JP")
    monkeypatch.setattr("epaxos.topology.read_replicas.LEARNERS_MAX", 1)
    few = place(GRYFF, ["CA"], weights)
    assert (few.sites, few.stale_read_us) == (("JP",), GRYFF.between_us("CA", "IR") / 4)
    assert "read replica" not in CliRunner().invoke(cli, ["plan", "gryff5", "--replicas", "5"]).output


def test_clients_beside_the_only_replica_get_advice_too() -> None:
    """Nothing is a number of times a latency of 0."""
    words = advice(plan(GRYFF, {"CA": 1.0}, sizes=[1]))
    assert words.startswith("Take epaxos at CA: 0.0 ms")
    assert words.endswith("The next best protocol is raft led from CA at CA, 0.0 ms.")


def test_a_flexible_quorum_is_faster_and_survives_less() -> None:
    line = ["plan", "gryff5", "--replicas", "5", "--protocols", "all"]
    choices = json.loads(CliRunner().invoke(cli, [*line, "--json"]).output)["choices"]
    led = {(each["protocol"], each["commit_quorum"]): each for each in choices if each["leader"]}
    small = led.pop(("paxos", 2))
    assert [(each["mean_us"], each["survives"]) for each in led.values()] == [
        (bounds.best_leader(GRYFF).mean_us, 2)
    ] * 4
    assert (small["clients_us"][small["leader"]], small["survives"]) == (GRYFF.nearest(small["leader"])[0][0], 1)
    assert "paxos, quorum 2" in CliRunner().invoke(cli, line).output


def test_a_local_search_places_a_flexible_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    matrix = load("gryff5")
    search = partial(plan, matrix, dict.fromkeys(matrix.sites, 1.0), sizes=[4], protocols=["paxos"])
    best = search()[0]
    monkeypatch.setattr("epaxos.topology.planner.PLACEMENTS_MAX", 1)
    assert best.commit_quorum == 2 and search()[0] == replace(best, exhaustive=False)
