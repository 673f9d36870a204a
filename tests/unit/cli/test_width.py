"""Tables fit a terminal, and keep their columns in a pipe."""

import os
import re
import sys

import pytest

from epaxos import cli
from epaxos.cli.status import table
from epaxos.runtime.terminal.columns import Column, folded
from epaxos.runtime.terminal.console import Console
from tests.support.cluster import running


def figures(text):
    return sorted(re.findall(r"\d+\.\d\b", text))


@pytest.mark.parametrize("flags", [[], ["--local-reads", "all"]])
@pytest.mark.parametrize("name", ["S{}", "northamerica-northeast{}", "Far-Continent-Harbour-fc-north-{}"])
def test_plan_shows_every_figure_within_the_terminal(name, flags, tmp_path, capsys, monkeypatch):
    names = [name.format(n) for n in range(5)]
    rows = [["", *names], *([site, *(str(20 * abs(a - b)) for b in range(5))] for a, site in enumerate(names))]
    (path := tmp_path / "rtt.csv").write_text("\n".join(map(",".join, rows)))
    monkeypatch.setenv("COLUMNS", "100")
    assert cli.run(["plan", str(path), *flags]) == 0
    piped = capsys.readouterr().out
    if name.startswith("Far"):
        assert re.search(r"protocol +replicas +mean", piped)
    else:
        assert re.search(r"protocol +replicas +fixed quorum +at +mean +worst +hot key +down( +at \S+){5}\n", piped)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert cli.run(["plan", str(path), *flags]) == 0
    assert figures("\n".join(line[:100] for line in capsys.readouterr().out.splitlines())) == figures(piped)


@pytest.mark.trio
async def test_status_folds_only_for_a_terminal(autojump_clock, make_config):
    async with running(make_config(3)) as cluster:
        found, names = [replica.status() for replica in cluster.replicas.values()], cluster.config.names
    piped, shown = table(found, names), table(found, names, 100)
    assert "\n\n" not in piped and {*piped.split()} == {*shown.split()}
    assert max(len(line) for line in shown.splitlines() if ":" not in line) <= 100


@pytest.mark.parametrize(("columns", "width"), [(0, None), (72, 72)])
def test_a_terminal_without_a_size_gets_whole_tables(columns, width, capsys, monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)
    with monkeypatch.context() as terminal:
        terminal.setattr(sys.stdout, "isatty", lambda: True)
        terminal.setattr(os, "get_terminal_size", lambda _: os.terminal_size((columns, 0)))
        assert Console(as_json=False).width == width


def test_folded_keeps_the_columns_of_one_heading_together():
    columns = [Column("key"), Column("up"), Column("commit\np50"), Column("\np99")]
    parts = folded(columns, [["CA", "1", "2", "3"]], 16).split("\n\n")
    assert [part.splitlines()[-1].split() for part in parts] == [["CA", "1"], ["CA", "2", "3"]]
