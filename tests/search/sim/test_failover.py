"""Replicas die in virtual time: what clients elsewhere notice, and how long there is no leader."""

import json
from dataclasses import replace
from pathlib import Path
from statistics import median

import pytest
from click.testing import CliRunner

from epaxos.bench.__main__ import bench
from epaxos.bench.experiments.failover import FailoverOptions, as_table as failover_table, run_failover
from epaxos.bench.harness.timeline import OTHER
from epaxos.errors import ConfigError
from tests.benchmarks.__main__ import bench as kit_bench
from tests.benchmarks.elections import NEXT_WITHIN_US, ElectionOptions, ElectionResult, as_table, run_elections

pytestmark = pytest.mark.slow


def test_a_new_leader_is_elected_and_commits_after_each_leader_crash() -> None:
    result = run_elections(ElectionOptions(runs=4))
    assert result.wrong == [], as_table(result)
    for each in result.elections:
        assert each.next not in (None, each.dead)
        assert each.elected_us is not None and each.commits_us is not None and 0 < each.elected_us < each.commits_us


def test_a_broken_link_triggers_an_election_sooner_than_a_silent_leader() -> None:
    silent = run_elections(ElectionOptions(runs=5, leader="OR"))
    told = run_elections(ElectionOptions(runs=5, leader="OR", detect_ms=0))
    assert {each.dead for each in (*silent.elections, *told.elections)} == {"OR"}
    # Now and then those who are told stand for election at the same time, and have to do so again.
    assert 2 * _median_us(told) < _median_us(silent)


def _median_us(result: ElectionResult) -> float:
    return median(each.commits_us or NEXT_WITHIN_US for each in result.elections)


@pytest.mark.parametrize("command", [["election"]], ids=" ".join)
def test_the_election_benchmark_reports_its_runs_as_json(command: list[str]) -> None:
    ran = CliRunner().invoke(kit_bench, [*command, "--runs", "2", "--json"])
    assert ran.exit_code == 0, ran.output
    said = json.loads(ran.stdout)
    assert len(said["runs"]) == 2 and said["wrong"] == []


def test_the_election_benchmark_refuses_a_leaderless_protocol_or_an_unknown_leader() -> None:
    with pytest.raises(ConfigError, match="epaxos has no leader"):
        run_elections(ElectionOptions(protocol="epaxos", runs=1))
    with pytest.raises(ConfigError):
        run_elections(ElectionOptions(leader="XX", runs=1))


NEAR = """
sites = ["CA", "VA", "IR"]
rtt_ms = [[0, 72, 151], [72, 0, 88], [151, 88, 0]]
"""


def test_clients_at_other_sites_wait_for_a_dead_raft_leader_but_not_for_a_dead_epaxos_site(tmp_path: Path) -> None:
    matrix = tmp_path / "three.toml"
    matrix.write_text(NEAR)
    options = FailoverOptions(
        matrix=str(matrix), backend="virtual", phase_s=1.5, rate_per_s=120, leader="VA", victim="CA"
    )
    result = run_failover(options)
    epaxos, raft = result.timelines
    assert (epaxos.leader, raft.leader) == (None, "VA")
    for timeline in result.timelines:
        assert [(each.site, each.killed_us, each.restarted_us) for each in timeline.outages] == [
            ("CA", 1_500_000, 3_000_000),
            ("VA", 4_500_000, 6_000_000),
        ]
        assert all(each.restarted_us + 72_000 < each.serving_us for each in timeline.outages), (
            "a write takes a round trip"
        )
        assert {gap.site for gap in timeline.gaps[0]} == {"VA", "IR"}
        assert all(gap.unanswered == 0 for found in timeline.gaps for gap in found)
    assert result.to_json()["kept_answering"]
    assert replace(result, timelines=[raft]).to_json()["kept_answering"] is None
    assert raft.longest(1, OTHER).down_us > 2 * epaxos.longest(1, OTHER).down_us
    for word in ("x dies", "VA, leader", "while dead: yes", "after the restart: yes"):
        assert word in failover_table(result)


def test_bench_failover_runs_each_seed_with_default_and_tuned_timeouts(tmp_path: Path) -> None:
    matrix, out, page = tmp_path / "three.toml", tmp_path / "out.json", tmp_path / "page.html"
    matrix.write_text(NEAR)
    words = ["--matrix", str(matrix), "--backend", "virtual", "--protocols", "raft", "--rate", "10", "--seconds", "1"]
    ran = CliRunner().invoke(bench, ["failover", *words, "--seed", "4", "--seeds", "2", "--tuned", "--out", str(out)])
    assert ran.exit_code == 0, ran.output
    timelines = json.loads(out.read_text())["timelines"]
    assert [(each["seed"], each["is_tuned"]) for each in timelines] == [(4, False), (4, True), (5, False), (5, True)]
    assert len({json.dumps(each["gaps"]) for each in timelines}) == 4
    assert all(count > 0 for each in timelines for count in each["own_unanswered"])
    assert "raft-tuned" in ran.output and "seed 4, and all seeds" in ran.output
    assert "epaxos, other keys" not in ran.output
    assert CliRunner().invoke(bench, ["report", str(out), "--out", str(page)]).exit_code == 0
    assert "The median of 2 seeds" in page.read_text()


def test_bench_failover_does_not_blame_the_protocol_for_gaps_in_a_sparse_load(tmp_path: Path) -> None:
    matrix = tmp_path / "three.toml"
    matrix.write_text(NEAR)
    options = FailoverOptions(matrix=str(matrix), backend="virtual", protocols=("epaxos",), rate_per_s=3, phase_s=1)
    assert failover_table(run_failover(options)).endswith("unknown, as the load has such pauses: raise --rate")


def test_bench_failover_refuses_to_tune_a_leaderless_protocol() -> None:
    with pytest.raises(ConfigError, match="add a protocol that has one"):
        run_failover(FailoverOptions(backend="virtual", protocols=("epaxos",), tuned=True))


def test_bench_failover_refuses_the_leader_or_an_unknown_site_as_first_victim() -> None:
    with pytest.raises(ConfigError, match="choose another site"):
        run_failover(FailoverOptions(backend="virtual", leader="CA", victim="CA"))
    with pytest.raises(ConfigError, match="XX"):
        run_failover(FailoverOptions(backend="virtual", victim="XX"))
