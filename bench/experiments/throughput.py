"""Throughput and latency of durable replicas on the bare loopback, for a growing number of clients.

Each client is a closed loop with one command in flight, and every replica has clients. Replicas and load share one
machine and the rates depend on it, so the CPU time of a command says more.
"""

from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Annotated, Any, Final

import click

from epaxos.bench.harness.cell import Progress
from epaxos.bench.harness.closed_run import REPLICAS_MAX, run_load, warmup_s
from epaxos.bench.harness.comparison import Percentiles, percentiles
from epaxos.bench.harness.contenders import Epaxos
from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import SEVERAL_PROTOCOLS, Flag, flags_of, numbers, warn_unused
from epaxos.bench.load.closed_loop import ClosedLoad
from epaxos.bench.report.throughput import metrics, section
from epaxos.errors import ConfigError
from epaxos.protocols.registry import BASELINES
from epaxos.runtime.terminal.amount import PERCENT, Amount
from epaxos.runtime.terminal.columns import ABSENT, Column, ms, percent, render


@dataclass(frozen=True, kw_only=True)
class ThroughputOptions:
    """The clusters and loads to run. Raises ConfigError for impossible values."""

    replicas: Annotated[int, Flag("Size of the cluster.", click.IntRange(1, REPLICAS_MAX))] = 3
    clients: Annotated[
        tuple[int, ...], Flag("Numbers of clients.", parse=partial(numbers, "--clients", kind=int), metavar="N,N,…")
    ] = (1, 8, 64, 256, 1024)
    seconds: Annotated[float, Flag("Measured time for each step.", Amount(0.1, 600))] = 2.0
    conflict: Annotated[float, Flag("Percent on one key.", PERCENT, "--conflicts --conflict")] = 0.0
    protocols: Annotated[tuple[str, ...], SEVERAL_PROTOCOLS] = BASELINES
    seed: Annotated[int, Flag("Seed of the keys.")] = 1

    def __post_init__(self) -> None:
        if not 1 <= self.replicas <= REPLICAS_MAX:
            raise ConfigError(f"{self.replicas} replicas: 1 to {REPLICAS_MAX} make a cluster")
        if not self.clients or min(self.clients) < 1:
            raise ConfigError("every step needs at least one client")


@dataclass(frozen=True, kw_only=True)
class Step:
    """The results for one number of clients."""

    clients: int
    per_s: float
    """Commands answered a second."""
    took_us: Percentiles
    cpu_us: float | None
    """The CPU time of all replicas for each command, or None if the system does not tell."""
    errors: dict[str, int]


@dataclass(frozen=True, kw_only=True)
class Curve:
    """One protocol."""

    protocol: str
    steps: list[Step] = field(default_factory=list)


@dataclass(frozen=True, kw_only=True)
class ThroughputResult:
    """A whole run."""

    options: ThroughputOptions
    curves: list[Curve] = field(default_factory=list)


async def run_throughput(options: ThroughputOptions, progress: Progress = lambda text: None) -> ThroughputResult:
    """Run all steps, each in a cluster of its own. Raises ClusterError if a replica ends."""
    result = ThroughputResult(options=options)
    for protocol in options.protocols:
        curve = Curve(protocol=protocol)
        result.curves.append(curve)
        for clients in options.clients:
            progress(f"{protocol}: {clients} clients")
            curve.steps.append(await _step(options, protocol, clients))
    return result


async def _step(options: ThroughputOptions, protocol: str, clients: int) -> Step:
    load = ClosedLoad(
        clients=clients,
        seconds=options.seconds,
        warmup_s=warmup_s(options.seconds),
        hot_share=options.conflict,
        seed=options.seed,
    )
    measured = await run_load(Epaxos(protocol=protocol), options.replicas, load)
    return Step(
        clients=clients,
        per_s=measured.closed.per_s,
        took_us=percentiles(sorted(measured.closed.took_us)),
        cpu_us=measured.cpu_us,
        errors=dict(measured.closed.errors),
    )


def as_table(result: ThroughputResult) -> str:
    """Return the result as text."""
    options = result.options
    rows = [
        [
            curve.protocol,
            str(step.clients),
            f"{step.per_s:,.0f}",
            *(ms(step.took_us[name]) for name in ("p50", "p90", "p99", "p99.9")),
            ABSENT if step.cpu_us is None else f"{step.cpu_us:.0f}",
            str(sum(step.errors.values())),
        ]
        for curve in result.curves
        for step in curve.steps
    ]
    columns = [
        *(Column("protocol", right=False), Column("clients"), Column("commands/s"), Column("p50, ms"), Column("p90")),
        *(Column("p99"), Column("p99.9"), Column("CPU us\na command"), Column("errors")),
    ]
    texts = {text for curve in result.curves for step in curve.steps for text in step.errors}
    return "\n".join(
        [
            f"{options.replicas} durable replicas and the load on one machine, bare loopback; closed loop,"
            f" {options.seconds:g} s a step, {percent(options.conflict)} conflicts, seed {options.seed}",
            "",
            render(columns, rows),
            "",
            f"CPU: all replicas together, without the load. {ABSENT}: too few samples.",
            *sorted(texts),
        ]
    )


@click.command()
@flags_of(ThroughputOptions)
def throughput(**chosen: Any) -> ThroughputOptions:
    """Measure throughput and latency of replicas on the loopback for a growing number of clients.

    \b
    Example: epaxos bench throughput --clients 1,64,1024 --seconds 5
    """
    if chosen["conflict"] in (0, 1):
        warn_unused("unless --conflicts lies between 0 and 100", "seed")
    return ThroughputOptions(**chosen)


EXPERIMENT: Final = Experiment("throughput", throughput, run_throughput, as_table, asdict, metrics, section)
