"""The published figures are those of the raw results, and `make figures` keeps doubtful ones out."""

import copy
import re
import shlex

import pytest
from click.testing import CliRunner

from docs.figures import __main__ as program, pages, placements, tables, verdicts
from docs.figures.parts import OPTIONAL, PARTS
from epaxos.bench.__main__ import bench
from epaxos.errors import EpaxosError
from epaxos.topology import load, planner
from tests.benchmarks import __main__ as maintainers


def test_the_pages_show_the_raw_results(repository):
    results = pages.read(repository)
    commands = {name: part.command for name, part in PARTS.items() if name in results or name not in OPTIONAL}
    assert {name: each["command"] for name, each in results.items()} == commands
    for page in pages.PAGES:
        text = (repository / page).read_text()
        assert pages.filled(text, results) == text, "make figures ARGS=--render"


@pytest.mark.slow  # a release must have them so; between releases, one part may be measured again
def test_all_figures_are_of_one_commit(repository):
    (commit,) = {each["provenance"]["commit"] for each in pages.read(repository).values()}
    assert not commit.endswith("+"), "the checkout had changes"


def test_every_load_that_raft_wins_gets_a_row_of_verdicts(repository):
    results = pages.read(repository)
    compared = [name for name, each in results.items() if "raft" in {cell["protocol"] for cell in compare_cells(each)}]
    assert {*compared} <= verdicts._SECTIONS.keys()
    before = verdicts.table(results).rows
    (cell,) = [
        each for each in results["conflicts"]["cells"] if (each["protocol"], each["conflict"]) == ("epaxos", 0.1)
    ]
    cell["kinds"]["writes"] |= {"p99": 900_000, "p99_interval": [800_000, 950_000]}
    ((title, *_, lost),) = [row for row in verdicts.table(results).rows if row not in before]
    assert "writes, 10 % conflicts" in title and lost.startswith("p99 (")


def test_the_highest_load_within_a_p99_ends_at_the_first_load_that_misses_it_or_is_not_really_offered(repository):
    result = pages.read(repository)["load"]
    cells = [cell for cell in result["cells"] if cell["protocol"] == "raft"]
    for cell in cells:
        cell["kinds"]["writes"]["p99"], cell["lag_us"] = tables.P99_MAX_US, 0
    assert tables.capacities(result)["raft"] == cells[-1]["offered_per_s"]
    cells[3]["lag_us"] = 1_000_000
    assert tables.capacities(result)["raft"] == cells[2]["offered_per_s"]
    cells[1]["kinds"]["writes"]["p99"] += 1
    assert tables.capacities(result)["raft"] == cells[0]["offered_per_s"]


def test_a_lost_placement_shows_in_the_table_and_in_the_readme(repository):
    result = pages.read(repository)["placements"]
    del result["placements"][1:]
    (placed,) = result["placements"]
    placed["epaxos"]["one key"]["mean"] = 2 * placed["raft"]["mean"]
    assert ["one key", "mean", "2.00", "2.00", "2.00", "1"] in next(placements.table(result)).rows
    assert "to 2.00 times Raft's. Raft wins 1 of the 3 means of 3 loads" in placements.sentence(result)


def test_the_pages_say_which_parts_were_measured_on_later_code(repository):
    results = pages.read(repository)
    page = "<!-- figure age -->\n<!-- end -->\n<!-- figure headline -->\n<!-- end -->"
    for each in results.values():
        each["provenance"] |= {"commit": "a", "epaxos": "1.2.3", "at": "2020"}
    assert pages.filled(page, results).count("1.2.3") == 1
    results["hot"]["provenance"] |= {"commit": "b", "at": "2021"}
    text = " ".join(pages.filled(page, results).split())
    assert "later code than 1.2.3: `hot`." in text and "five regions were measured on 1.2.3" in text


def compare_cells(result):
    return result["cells"] if result["what"] == "compare" else []


def test_the_figure_of_real_loss_has_the_range_of_its_runs_or_else_says_how_to_measure_it(repository):
    results = pages.read(repository)
    page = "<!-- figure verdicts -->\n<!-- end -->\n<!-- figure loss -->\n<!-- end -->"
    results.pop("loss", None)
    assert "`make figures ARGS=loss`" in pages.filled(page, results)
    cells = copy.deepcopy([cell for cell in results["links"]["cells"] if cell["links"] == "loss=1%"])
    cells[0]["kinds"]["writes"] |= {"p99": 120_000, "seeds": {"p99": [140_000, 110_000, 120_000]}}
    text = pages.filled(page, results | {"loss": results["links"] | {"cells": cells}})
    assert "| 120 (110–140) |" in text and "1 % loss, one key, real TCP" in text


def test_the_sample_report_has_every_benchmark(repository):
    report = (repository / pages.REPORT).read_text()
    assert all(each["provenance"]["at"] in report for each in pages.read(repository).values())


def test_a_report_begins_with_its_chart_and_repeats_no_title(repository, monkeypatch):
    monkeypatch.setattr(pages.charts, "available", lambda: True)
    monkeypatch.setattr(pages.charts, "inline", lambda chart, name: "<figure>")
    results = pages.read(repository)
    report = pages.document.page([results[name] for name in ("latency", "paper3", "peers", "peers")])
    titles = re.findall("<h2.*?>(.*?)</h2>", report)
    assert len(set(titles)) == 5 and report.index("<figure>") < report.index("<p ")


def test_the_commands_are_accepted_and_make_bench_repeats_the_first(repository):
    programs = {"epaxos bench": bench, "tests.benchmarks": maintainers.bench}
    for part in PARTS.values():
        name, *words = *part.arguments(), *shlex.split(part.trial)
        programs[part.program()].commands[name].make_context(name, words)
    assert f"{PARTS['latency'].command} --out" in (repository / "Makefile").read_text()


@pytest.mark.parametrize(
    ("ours", "raft", "text", "verdict"),
    [
        ([100, 110, 120], [200, 220, 240], "wait (2.00×)", "faster"),
        ([200, 220, 240], [100, 110, 120], "wait (2.00×)", "slower"),
        ([100, 110, 210], [200, 220, 240], "wait (2.00× faster)", "undecided"),
        ([90, 100, 110], [50, 102, 300], "wait", "tie"),
        ([100], [102], "wait", "tie"),
    ],
)
def test_a_winner_leads_in_every_run_and_by_more_than_three_percent(ours, raft, text, verdict):
    found = verdicts.of_runs("wait", ours, raft)
    assert (found.text(), found.verdict) == (text, verdict)


@pytest.mark.parametrize(
    ("factor", "busy_share", "why"),
    [(1.04, 0.5, ""), (1.06, 0.5, "+6.0 %"), (0.94, 0.5, "-6.0 %"), (1, 0.97, "saturated")],
)
def test_a_slow_clock_that_disagrees_with_real_cores_fails_the_command_and_the_results_say_so(
    repository, monkeypatch, factor, busy_share, why
):
    results = pages.read(repository)
    pinned, slowed = (results[name]["cells"][-1] for name in ("check-pinned", "check-slow"))
    slowed["kinds"]["writes"]["p50"] = slowed["pooled_us"]["p50"] = factor * pinned["pooled_us"]["p50"]
    slowed["busy_share"] = busy_share
    monkeypatch.setattr(pages, "read", lambda _: results)
    monkeypatch.setattr(pages, "write", lambda *_: None)
    ran = CliRunner().invoke(program.figures, ["--render"])
    assert why in ran.output and ran.exit_code == bool(why)
    page = " ".join(pages.filled((repository / "docs/reference/results.md").read_text(), results).split())
    assert why in page and ("The model fails this check" in page) == bool(why)


def test_a_busy_machine_gives_no_real_figure(monkeypatch):
    monkeypatch.setattr(program.time, "sleep", lambda _: None)
    monkeypatch.setattr(program.processors, "busy_share", lambda *_: 0.5)
    with pytest.raises(EpaxosError, match="idle machine"):
        program.measure("peers", is_trial=False)


def test_a_resumed_run_measures_only_the_missing_parts(tmp_path, monkeypatch):
    measured, written = [], []

    def measure(name, is_trial):
        measured.append(name)
        if len(measured) == 2:
            raise EpaxosError("busy")
        return {"provenance": {"commit": "of a checkout without its raw results+"}}

    monkeypatch.setattr(program, "measure", measure)
    monkeypatch.setattr(pages, "write", lambda _, results: written.append(list(results)))
    words = ["--trial", str(tmp_path)]
    assert [CliRunner().invoke(program.figures, words + more).exit_code for more in ([], ["--resume"])] == [1, 0]
    assert measured == [*PARTS, measured[1]] and written == [list(PARTS)]
    assert pages.read(tmp_path)["latency"]["provenance"]["commit"] == program.measured_commit()


def test_the_plan_is_within_five_percent_of_the_mean_in_each_drawn_placement(repository):
    result = pages.read(repository)["placements"]
    matrix = load(result["options"]["matrix"])
    for each in result["placements"]:
        sites = each["sites"]
        for name, conflict in (("2 % conflicts", 0.02), ("one key", 1)):
            (choice,) = planner.placed(matrix, dict.fromkeys(sites, 1), "epaxos", sites, planner.Mix(conflict), None)
            assert each["epaxos"][name]["mean"] == pytest.approx(choice.mean_us, rel=0.05), (sites, name)
