"""`python -m tests.benchmarks`."""

import sys
from typing import Final

import click

from epaxos.runtime.terminal.console import Commands, run_line
from tests.benchmarks import catchup, elections, hotkey, kill, powercut, recovery, sessions

EXPERIMENTS: Final = {
    each.EXPERIMENT.name: each.EXPERIMENT for each in (catchup, elections, hotkey, recovery, kill, powercut, sessions)
}


@click.group(cls=Commands, commands=[each.command() for each in EXPERIMENTS.values()])
def bench() -> None:
    """Measure how this checkout copes with faults and hot keys."""


if __name__ == "__main__":
    sys.exit(run_line(bench, "python -m tests.benchmarks"))
