"""Coordinators die under load, in virtual time: the bench's promise, on a few crashes."""

import json

import pytest
from click.testing import CliRunner

from tests.benchmarks.__main__ import bench
from tests.benchmarks.recovery import RecoveryOptions, as_table, run_recovery

pytestmark = pytest.mark.slow


def test_instances_of_a_dead_coordinator_are_recovered_within_three_round_trips() -> None:
    result = run_recovery(RecoveryOptions(runs=5, detect_ms=200))
    assert len(result.orphans) >= 5
    assert result.wrong == [], as_table(result)


def test_bench_recovery_reports_the_result_as_json() -> None:
    words = ["recovery", "--matrix", "gryff5", "--runs", "2", "--detect-ms", "200", "--json"]
    ran = CliRunner().invoke(bench, words)
    assert ran.exit_code == 0, ran.output
    said = json.loads(ran.stdout)
    assert said["bound_us"] == 660_000 and said["wrong"] == []
    assert said["left"] == len(said["orphans"]) > 0
