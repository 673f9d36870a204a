"""Exit code 1 means "certainly not applied", so a command whose output fails must not end with it."""

import os
import subprocess
import sys

import pytest

from epaxos.cli.backup import _reporting
from epaxos.runtime.terminal.console import echo

PROGRAM = """
import sys, click
from epaxos.errors import Rejected, Unknown
from epaxos.runtime.terminal.console import Console, run_line

@click.command()
@click.argument("outcome")
def change(outcome):
    if outcome != "applied":
        raise Unknown("no reply") if outcome == "unknown" else Rejected("closed", "it has shut down")
    Console(as_json=False).result(1, "1")

sys.exit(run_line(change, "change"))
"""


def run(outcome, **streams):
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    return subprocess.run([sys.executable, "-c", PROGRAM, outcome], env=environment, check=False, **streams)


@pytest.fixture
def full():
    descriptor = os.open("/dev/full", os.O_WRONLY)
    yield descriptor
    os.close(descriptor)


def test_a_result_on_a_full_device_is_an_unknown_outcome(full):
    done = run("applied", stdout=full, stderr=subprocess.PIPE)
    assert done.returncode == 3
    assert done.stderr == b"epaxos: cannot print: No space left on device. The command may have taken effect\n"


def test_a_closed_pipe_is_an_unknown_outcome_without_a_message():
    reading, writing = os.pipe()
    os.close(reading)
    done = run("applied", stdout=writing, stderr=subprocess.PIPE)
    os.close(writing)
    assert (done.returncode, done.stderr) == (3, b"")


@pytest.mark.parametrize(("outcome", "code"), [("applied", 3), ("unknown", 3), ("rejected", 1)])
def test_an_error_keeps_its_exit_code_if_it_cannot_be_printed(full, outcome, code):
    assert run(outcome, stdout=full, stderr=full).returncode == code


def test_a_backup_succeeds_without_its_report_and_says_why(capsys, monkeypatch):
    with open("/dev/full", "w") as full, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", full)
        with _reporting(to_stderr=False):
            echo("the report")
    assert capsys.readouterr().err.endswith("its report is not: [Errno 28] No space left on device\n")
