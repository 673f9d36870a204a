"""Open loop on one key at every site: with the window of a busy key everything executes, and without it nothing."""

import json

import pytest
from click.testing import CliRunner

from tests.benchmarks.__main__ import bench
from tests.benchmarks.hotkey import HotkeyOptions, HotkeyResult, as_table, run_hotkey

pytestmark = pytest.mark.slow

SMALL = """
sites = ["A", "B", "C"]
rtt_ms = [[0, 100, 160], [100, 0, 120], [160, 120, 0]]
"""


@pytest.fixture(scope="module")
def result(tmp_path_factory: pytest.TempPathFactory) -> HotkeyResult:
    matrix = tmp_path_factory.mktemp("hotkey") / "small.toml"
    matrix.write_text(SMALL)
    return run_hotkey(HotkeyOptions(matrix=str(matrix), seconds=2, rate_per_s=150, window=4))


def test_the_proposal_window_lets_a_hot_key_execute_under_load_in_sccs_of_bounded_size(result: HotkeyResult) -> None:
    load = result.loaded
    assert load.answered == load.asked > 700
    assert load.while_loaded > 0.8 * load.asked
    assert load.largest_group <= 3 * (4 + 1)
    assert result.wrong == [], as_table(result)


def test_a_hot_key_without_the_proposal_window_executes_nothing_while_the_load_lasts(result: HotkeyResult) -> None:
    control = result.control
    assert control.while_loaded < 0.05 * control.asked, "the chain never ends, so what is in it never runs"
    assert control.answered == control.asked, "safety is untouched, and the end of the load ends the chain"
    assert control.largest_group > 20 * result.group_bound, "an SCC counts batches, and commands share them"


def test_bench_hotkey_reports_the_result_as_json(result: HotkeyResult) -> None:
    words = ["hotkey", "--matrix", result.options.matrix, "--seconds", "2", "--rate", "150", "--window", "4", "--json"]
    ran = CliRunner().invoke(bench, words)
    assert ran.exit_code == 0, ran.output
    said = json.loads(ran.stdout)
    assert said["window"]["largest_group"] == result.loaded.largest_group, "a seed is a seed"
    assert said["wrong"] == []
