"""Progress: a bar on a terminal, nothing in a pipe."""

import sys

import click
import pytest

from epaxos.errors import ConfigError
from epaxos.runtime.terminal.console import Console, run_line
from epaxos.runtime.terminal.progress import ProgressLine


@pytest.mark.parametrize("width", [30, 80])
def test_a_share_becomes_a_bar_on_one_line(width: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    progress = ProgressLine()
    line = click.unstyle(progress.draw("[/x] 1,500 of 3,000 MB\n" + "long " * 50))
    assert "━" in line and "50% [/x]" in line
    assert len(line) < width and "\n" not in line
    assert "━" not in progress.draw("starting")
    assert "0 of 0" in progress.draw("0 of 0")


def test_a_pipe_gets_no_progress(capsys: pytest.CaptureFixture[str]) -> None:
    console = Console(as_json=False)
    console.progress("1 of 2")
    console.result(1, "one")
    assert capsys.readouterr() == ("one\n", "")


def test_an_error_replaces_the_bar(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    @click.command()
    def failing() -> None:
        Console(as_json=False).progress("1 of 2")
        raise ConfigError("wrong")

    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert run_line(failing, "epaxos", []) == 2
    assert capsys.readouterr().err.endswith("1 of 2\r\x1b[2Kepaxos: wrong\n")
