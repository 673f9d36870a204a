"""Every shell example names commands, options and targets that exist, with values that they accept."""

import re
import subprocess
from contextlib import suppress

import click
import pytest

from docs.generate import commands, examples
from epaxos.cli.app import cli
from epaxos.protocols.registry import PROTOCOLS, RAFT
from tests.e2e.manual.examples import EXAMPLES, NOT_RUN, ROOT, SMALLER, calls, matches

pytestmark = pytest.mark.quick


def parse(arguments: list[str]) -> None:
    """Parse a command line without running it. Raises UsageError."""
    command: click.Command = cli
    while isinstance(command, click.Group) and arguments and not arguments[0].startswith("-"):
        _, below, arguments = command.resolve_command(click.Context(command), arguments)
        assert below is not None
        command = below
    with suppress(click.exceptions.Exit):  # --help and --version
        command.make_context("epaxos", arguments)


@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_is_accepted(example: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(click.Path, "convert", lambda self, value, *_: self.coerce_path_result(value))  # no files here
    for name in ("relay", "mencius"):  # nor the packages of these
        monkeypatch.setitem(PROTOCOLS, name, RAFT._replace(name=name))
    for arguments in calls(example):
        parse(arguments)
    if target := re.match(r"make ([\w-]+)", example):
        rules = re.findall(r"(?m)^([\w% -]+):(?!=)", (ROOT / "Makefile").read_text(encoding="utf-8"))
        assert any(re.fullmatch(name.replace("%", ".+"), target[1]) for rule in rules for name in rule.split())
    assert not re.search("python -m (bench|topology)", example), "an installed package has no such module"


@pytest.mark.parametrize(
    "example",
    ["epaxos bench nosuch", "true && epaxos demo --seconds x", "epaxos topology machine -- sh -c 'epaxos sim --sed 1'"],
)
def test_a_wrong_example_is_noticed(example: str) -> None:
    with pytest.raises(click.UsageError):
        for arguments in calls(example):
            parse(arguments)


def test_make_help_lists_every_described_target_and_begins_with_those_of_users() -> None:
    shown = subprocess.run(["make", "help"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    listed = re.findall(r"(?m)^  make (\S+)", shown)
    assert listed[:3] == ["demo", "test", "bench"]
    assert {*listed} == {*re.findall(r"(?m)^([\w-]+):.*## ", (ROOT / "Makefile").read_text(encoding="utf-8"))}


def test_every_command_has_an_example() -> None:
    assert [path for path, command in commands(cli, ("epaxos",)) if not examples(command)] == []


@pytest.mark.parametrize("pattern", [*SMALLER, *NOT_RUN])
def test_every_exception_is_still_needed(pattern: str) -> None:
    assert any(matches([pattern], example) for example in EXAMPLES)


def test_every_example_is_run_or_has_a_reason() -> None:
    """test_run.py knows these programs. Teach it another, or give a reason in NOT_RUN."""
    assert [each for each in EXAMPLES if not matches(["(epaxos|redis-cli|mkdir) ", *NOT_RUN], each)] == []


def test_no_benchmark_is_run_at_its_printed_size() -> None:
    """The page of results prints commands that take many minutes."""
    instant = ["epaxos bench (report|diff|matrix)"]
    benchmarks = [each for each in EXAMPLES if each.startswith("epaxos bench ")]
    assert [each for each in benchmarks if not matches([*SMALLER, *NOT_RUN, *instant], each)] == []
