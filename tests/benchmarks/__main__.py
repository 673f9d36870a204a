"""`python -m tests.benchmarks`."""

import sys
from typing import Final

import click

from epaxos.runtime.terminal.console import Commands, run_line
from tests.benchmarks import catchup, checkpoint, elections, growth, hotkey, placements, powercut, recovery, service

EXPERIMENTS: Final = {
    each.EXPERIMENT.name: each.EXPERIMENT
    for each in (catchup, checkpoint, elections, growth, hotkey, placements, powercut, recovery, service)
}


@click.group(cls=Commands, commands=[each.command() for each in EXPERIMENTS.values()])
def bench() -> None:
    """Measure how this checkout copes with faults, hot keys, checkpoints and long loads."""


if __name__ == "__main__":
    sys.exit(run_line(bench, "python -m tests.benchmarks"))
