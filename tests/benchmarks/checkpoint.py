"""The price of checkpoints at the tail: the same load with them and without, in virtual time.

A checkpoint conflicts with every command, so under EPaxos it delays the commands in flight at all sites.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, Final

import click

from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import Flag, OnMatrix, flags_of, warn_unused
from epaxos.bench.harness.virtual import SECOND_US, VirtualBench
from epaxos.bench.load.tally import percentile, percentile_interval
from epaxos.bench.report import plain
from epaxos.engine.submission import DEFAULT_LIMITS
from epaxos.runtime.terminal.amount import POSITIVE, Amount
from epaxos.runtime.terminal.columns import Column, ms, render
from tests.benchmarks import embedded_machine

NEVER_BYTES: Final = 1 << 60
KEYS: Final = 10_000
"""The keys that each site writes in turn."""
DRAIN_US: Final = 5 * SECOND_US
SHARES: Final = (0.5, 0.99, 0.999)
COMPARED: Final = ("epaxos", "raft")


@dataclass(frozen=True, kw_only=True)
class CheckpointOptions(OnMatrix):
    """The settings of the experiment on checkpoints."""

    seconds: Annotated[float, Flag("Simulated time of load.", Amount(1, 3600))] = 60.0
    rate_per_s: Annotated[float, Flag("Commands per second at each site.", POSITIVE, "--rate")] = 100.0
    checkpoint_bytes: Annotated[
        int, Flag("limits.checkpoint_bytes: the log growth between two checkpoints.", click.IntRange(1))
    ] = 1 << 22
    seed: Annotated[int, Flag("Seed of the arrival times.")] = 1
    embedded: Annotated[bool, Flag("Compare EPaxos with Raft on an embedded machine with the defaults.")] = False


@dataclass(frozen=True, kw_only=True)
class Tail:
    """The outcome of one load."""

    checkpoints: int
    commands: int
    took_us: tuple[int | None, ...]
    """The percentiles of `SHARES`."""
    slowest_us: int


@dataclass(frozen=True, kw_only=True)
class CheckpointResult:
    """Both loads."""

    options: CheckpointOptions
    without: Tail
    checkpoints: Tail


@dataclass(frozen=True, kw_only=True)
class EmbeddedTail(Tail):
    """The outcome of the load on an embedded machine."""

    p99_interval: tuple[int, int] | None
    """The ends of the 95 % confidence interval of p99."""


@dataclass(frozen=True, kw_only=True)
class EmbeddedResult:
    """The same load under each protocol of `COMPARED`."""

    options: CheckpointOptions
    protocols: dict[str, EmbeddedTail]


def run_checkpoint(
    options: CheckpointOptions, progress: Callable[[str], None] = lambda text: None
) -> CheckpointResult | EmbeddedResult:
    """Run both loads. Raises Violation if safety is lost, and ConfigError for an unknown matrix."""
    if options.embedded:
        return EmbeddedResult(
            options=options, protocols={each: _embedded(options, each, progress) for each in COMPARED}
        )
    return CheckpointResult(
        options=options,
        without=_run(options, NEVER_BYTES, progress),
        checkpoints=_run(options, options.checkpoint_bytes, progress),
    )


def _key(site: int, number: int) -> bytes:
    return b"%d/%d" % (site, number % KEYS)


def _run(options: CheckpointOptions, checkpoint_bytes: int, progress: Callable[[str], None]) -> Tail:
    limits = DEFAULT_LIMITS._replace(checkpoint_bytes=checkpoint_bytes)
    bench = VirtualBench(options.load_matrix(), limits=limits, seed=options.seed)
    bench.await_fixed_quorum()
    bench.run_load(rate_per_s=options.rate_per_s, seconds=options.seconds, key=_key, progress=progress)
    bench.run_until(bench.now_us + DRAIN_US)
    took_us = sorted(each.took_us for each in bench.asked if each.took_us is not None)
    own = bench.nodes[0].engine.checkpoints.own
    return Tail(
        checkpoints=0 if own is None else own.number,
        commands=len(took_us),
        took_us=tuple(percentile(took_us, share) for share in SHARES),
        slowest_us=took_us[-1],
    )


def _embedded(options: CheckpointOptions, protocol: str, progress: Callable[[str], None]) -> EmbeddedTail:
    checkpoints, samples = embedded_machine.run(
        options.load_matrix(),
        protocol,
        rate_per_s=options.rate_per_s,
        seconds=options.seconds,
        seed=options.seed,
        progress=progress,
    )
    in_order_us = [us for _, us in samples]
    return EmbeddedTail(
        checkpoints=checkpoints,
        commands=len(samples),
        took_us=tuple(percentile(sorted(in_order_us), share) for share in SHARES),
        slowest_us=max(in_order_us),
        p99_interval=percentile_interval(in_order_us, 0.99),
    )


def as_table(result: CheckpointResult | EmbeddedResult) -> str:
    """Return the result as text."""
    options = result.options
    columns = [Column("checkpoints"), Column("commands"), *map(Column, ("p50", "p99", "p99.9", "max"))]
    if isinstance(result, EmbeddedResult):
        columns.insert(0, Column("protocol"))
        rows = [[protocol, *_row(tail)] for protocol, tail in result.protocols.items()]
    else:
        rows = [_row(result.without), _row(result.checkpoints)]
    return "\n".join(
        [
            f"{options.where}, {options.rate_per_s:g} commands/s at each site for {options.seconds:g} s, cold keys",
            "virtual time, modelled links and disks; ms from the command to its reply",
            "",
            render(columns, rows),
        ]
    )


def _row(tail: Tail) -> list[str]:
    return [str(tail.checkpoints), str(tail.commands), *map(ms, tail.took_us), ms(tail.slowest_us)]


@click.command()
@flags_of(CheckpointOptions)
def checkpoint(**chosen: Any) -> CheckpointOptions:
    """Measure the effect of checkpoints on tail latency, in virtual time.

    \b
    Example: python -m tests.benchmarks checkpoint --matrix gryff5
    """
    if chosen["embedded"]:
        warn_unused("with --embedded", "checkpoint_bytes")
    return CheckpointOptions(**chosen)


_SECTION: Final = partial(plain.section, title="Latency across checkpoints. Virtual time")
EXPERIMENT: Final = Experiment("checkpoint", checkpoint, run_checkpoint, as_table, section=_SECTION)
