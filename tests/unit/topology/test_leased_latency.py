"""The latency of leased keys: the planner computes it, and the benchmark measures the same in virtual time."""

import json
from typing import Any

import pytest

from epaxos.bench.report.conclusions import Findings
from epaxos.cli.app import run


def planned(capsys: pytest.CaptureFixture[str], holders: str) -> dict[str, Any]:
    assert run(["plan", "gryff5", "--replicas", "5", "--conflict", "0", "--local-reads", holders, "--json"]) == 0
    return {choice["protocol"]: choice for choice in json.loads(capsys.readouterr().out)["choices"]}


def test_writes_wait_for_the_farthest_holder_and_other_sites_ask_a_quorum(capsys: pytest.CaptureFixture[str]) -> None:
    choice = planned(capsys, "IR")["epaxos"]
    leased = choice["local_reads"]
    assert leased["reads_us"] == choice["clients_us"] | {"IR": 0}
    assert (leased["writes_us"]["IR"], leased["writes_us"]["JP"]) == (choice["clients_us"]["IR"], 220_000)


def test_an_unknown_holder_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["plan", "gryff5", "--local-reads", "CA,XX"]) == 2
    assert "XX" in capsys.readouterr().err


def test_compare_says_when_no_voter_is_placed_at_a_holder(capsys: pytest.CaptureFixture[str]) -> None:
    line = "bench compare --backend virtual --replicas 3 --clients CA,VA --local-reads JP --reads 50 --conflicts 0"
    with pytest.raises(SystemExit, match="0"):
        run([*line.split(), "--leaders", "best", "--seconds", "1", "--seeds", "1", "--json"])
    assert "epaxos, raft: no voter is at JP, so no read is local." in json.loads(capsys.readouterr().out)["notes"]


@pytest.mark.slow
def test_the_benchmark_measures_what_the_planner_computes(capsys: pytest.CaptureFixture[str]) -> None:
    choices = planned(capsys, "all")
    line = "bench compare --backend virtual --local-reads --leaders best --conflicts 0 --reads 50 --seconds 12"
    with pytest.raises(SystemExit, match="0"):
        run([*line.split(), "--clients", "2", "--json"])
    result = json.loads(capsys.readouterr().out)
    assert [cell["protocol"] for cell in result["cells"]] == ["epaxos", "raft"]
    for cell in result["cells"]:
        computed_us = choices[cell["protocol"]]["local_reads"]["mean_write_us"]
        assert cell["kinds"]["writes"]["mean"] == pytest.approx(computed_us, rel=0.06)
        assert cell["kinds"]["reads"]["p50"] < 1_000
        assert cell["local_share"] > 0.8
    assert Findings(result).latencies().head[-1] == "local"
