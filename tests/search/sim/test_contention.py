"""`epaxos bench contention` at a low rate. Its times are virtual, so they are the same on every machine."""

import json
from typing import Any

import pytest
from click.testing import CliRunner

from epaxos.bench.__main__ import bench

pytestmark = pytest.mark.slow


def result(*words: str) -> Any:
    ran = CliRunner().invoke(bench, ["contention", "--rate", "12", "--json", *words])
    assert ran.exit_code == 0, ran.output
    return json.loads(ran.stdout)


def measured(*words: str) -> Any:
    return result(*words)["cells"]["gryff5"]


def test_scheduled_epaxos_on_a_hot_key_is_faster_than_raft_with_the_best_leader() -> None:
    hot = measured("--loads", "hot", "--seconds", "2")["hot"]
    assert hot["epaxos"]["core_us"] == 0 and "core_us" not in hot["classic"]
    for metric in ("p50_us", "p99_us"):
        assert hot["epaxos"][metric] < hot["raft"][metric] < hot["classic"][metric]


def test_a_dead_site_or_a_clock_fault_delays_a_hot_key_for_a_bounded_time() -> None:
    cells = measured("--loads", "death,skew,jump-back", "--systems", "epaxos", "--seconds", "2")
    death, skew, jump = (cell["epaxos"] for cell in cells.values())
    assert death["other_max_us"] < 250_000 < death["hot_max_us"] < 800_000
    assert skew["p50_us"] < 135_000
    assert jump["hot_max_us"] < 300_000


def test_a_fixed_quorum_member_that_is_cut_off_delays_a_hot_key_for_a_bounded_time() -> None:
    cells = measured("--loads", "cut-off", "--systems", "epaxos", "--seconds", "1", "--rate", "25")
    assert cells["cut-off"]["epaxos"]["hot_max_us"] < 800_000


def test_slow_disks_delay_a_hot_key_for_a_bounded_time() -> None:
    cells = measured("--loads", "slow-disk,slow-disks", "--systems", "epaxos", "--seconds", "2")
    assert cells["slow-disk"]["epaxos"]["hot_max_us"] < 800_000
    assert cells["slow-disks"]["epaxos"]["hot_max_us"] < 600_000


def test_bench_contention_kills_each_site_in_turn_and_moves_its_clients_to_the_nearest_replica() -> None:
    words = ["--matrix", "gryff5:3", "--loads", "death", "--systems", "raft,raft-tuned", "--seconds", "1"]
    said = result(*words, "--each-victim", "--jobs", "2")
    runs = {(run["victim"], run["system"]): run["metrics"] for run in said["runs"]}
    assert {key for key, metrics in runs.items() if metrics["elections"]} == {("VA", "raft"), ("VA", "raft-tuned")}
    assert runs["CA", "raft"]["hot_max_us"] < runs["VA", "raft-tuned"]["hot_max_us"] < runs["VA", "raft"]["hot_max_us"]
    # The clients of IR wait for 1.5 s, and then pay the round trip to VA, which commits with CA.
    assert 0 < runs["IR", "raft"]["own_max_us"] - (1_500_000 + 88_000 + 72_000) < 20_000
    assert "leader, member (VA)" in said["table"] and "follower, outsider (IR)" in said["table"]


@pytest.mark.parametrize("words", [["--loads", "warm"], ["--systems", ""], ["--matrix", "gryff5:9"]])
def test_bench_contention_refuses_unknown_choices(words: list[str]) -> None:
    ran = CliRunner().invoke(bench, ["contention", *words])
    assert ran.exit_code != 0 and words[0] in ran.output + str(ran.exception)


def test_the_first_choice_of_a_fixed_quorum_delays_commands_only_in_a_new_cluster() -> None:
    cells = measured("--loads", "rare,new", "--systems", "epaxos", "--seconds", "10", "--rate", "25")
    settled, new = (cell["epaxos"] for cell in cells.values())
    assert settled["core_us"] == 0 < new["core_us"] and new["other_max_us"] > 1.5 * settled["other_max_us"]
