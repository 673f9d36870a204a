"""Stored data cannot send commands to a terminal, and reaches a pipe unchanged."""

import json
import sys
from pathlib import Path

import pytest

from epaxos import cli
from epaxos.runtime.terminal.console import Console

DATA = "é\x1b[2J\x1b]0;title\x07\r\x9b"
Capture = pytest.CaptureFixture[str]


def as_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    for stream in (sys.stdout, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)


def test_a_pipe_gets_the_exact_value(capsys: Capture) -> None:
    Console(False).result(DATA, DATA)
    assert capsys.readouterr().out == DATA + "\n"


def test_a_terminal_gets_escapes_and_valid_json(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    as_terminal(monkeypatch)
    for as_json in (False, True):
        Console(as_json).result(DATA, DATA)
    text, value = capsys.readouterr().out.splitlines()
    assert text == r"é\u001b[2J\u001b]0;title\u0007\u000d\u009b"
    assert value.isprintable() and json.loads(value) == DATA


@pytest.mark.parametrize(
    "text", ['description = "\\u001b[2J"\nsites = ["a"]\nrtt_ms = [[0]]\n', "a\x1b[2J,b,22\na,c,41\nb,c,59\n"]
)
def test_a_matrix_is_escaped_in_results_and_errors(
    text: str, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    as_terminal(monkeypatch)
    (tmp_path / "matrix").write_text(text)
    cli.run(["topology", "show", str(tmp_path / "matrix")])
    shown = "".join(capsys.readouterr())
    assert "\x1b" not in shown and r"\u001b[2J" in shown
