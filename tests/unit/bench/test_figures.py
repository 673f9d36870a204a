"""The published figures are those of the raw results, and `make figures` keeps unsound ones out."""

import pytest
from click.testing import CliRunner

from docs.figures import __main__ as program, pages
from docs.figures.parts import GROUPS, PARTS
from epaxos.bench.__main__ import bench
from epaxos.errors import EpaxosError


def test_the_pages_show_the_raw_results(repository):
    results = pages.read(repository)
    assert results and all(each["command"] == PARTS[name].command for name, each in results.items())
    for page in pages.PAGES:
        text = (repository / page).read_text()
        assert pages.filled(text, results) == text, "make figures ARGS=--render"


def test_the_commands_are_accepted_and_include_those_of_make_bench(repository):
    for name, *words in (f"{part.command} {part.trial}".split() for part in PARTS.values() if part.command):
        bench.commands[name].make_context(name, words)
    assert all(f"{PARTS[name].command} --out" in (repository / "Makefile").read_text() for name in GROUPS["bench"])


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
    words = ["bench", "--trial", str(tmp_path)]
    assert [CliRunner().invoke(program.figures, words + more).exit_code for more in ([], ["--resume"])] == [1, 0]
    assert measured == [*GROUPS["bench"], "failover"] and written == [GROUPS["bench"]]
    assert pages.read(tmp_path)["latency"]["provenance"]["commit"] == program.provenance()["commit"]
