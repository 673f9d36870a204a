"""`python -m bench`: measurements of real processes on this machine, or in virtual time. Every command has --json."""

from __future__ import annotations

import sys

import click

from epaxos.bench.experiments.catchup import catchup
from epaxos.bench.experiments.checkpoint import checkpoint
from epaxos.bench.experiments.comeback import comeback
from epaxos.bench.experiments.compare import compare
from epaxos.bench.experiments.ending import ending
from epaxos.bench.experiments.failover import failover
from epaxos.bench.experiments.growth import growth
from epaxos.bench.experiments.hotkey import hotkey
from epaxos.bench.experiments.peers import peers
from epaxos.bench.experiments.recovery import recovery
from epaxos.bench.experiments.redis_load import redis
from epaxos.bench.experiments.throughput import throughput
from epaxos.bench.faults.kill import kill
from epaxos.bench.faults.powercut import powercut
from epaxos.bench.faults.sessions import sessions
from epaxos.bench.report.diff import diff
from epaxos.bench.report.document import report
from epaxos.terminal.console import run_line


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def bench() -> None:
    """Measure clusters: real processes on this machine's loopback, or whole engines in virtual time.

    \b
    `epaxos demo` shows the latency on emulated wide-area links. The parts have benchmarks of their own:
      python -m bench.micro_batch, .micro_executor, .micro_gateway, .micro_storage
    """


for _command in (
    *(compare, failover, throughput, report, diff),
    *(kill, sessions, powercut, redis),
    *(hotkey, recovery, catchup, peers, growth, ending, comeback, checkpoint),
):
    bench.add_command(_command)


if __name__ == "__main__":
    sys.exit(run_line(bench, "python -m bench"))
