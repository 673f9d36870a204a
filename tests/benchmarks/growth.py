"""Disk and memory of replicas that write for a long time, and how soon one of them serves after a restart.

A closed loop overwrites the same keys again and again. Between two slices of it each replica is looked at.
"""

from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Final

import click
import trio

from epaxos.bench.harness.cell import READY_WITHIN_S, Progress
from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from epaxos.bench.harness.experiment import Experiment, check_writable
from epaxos.bench.harness.options import PROTOCOL, Flag, flags_of
from epaxos.bench.load.closed_loop import COMMANDS_AHEAD, ClosedLoad, run
from epaxos.bench.report import charts, plain
from epaxos.protocols.registry import DEFAULT_PROTOCOL
from epaxos.runtime.terminal.columns import Column, render

CLIENTS: Final = 12
WINDOW: Final = 250
"""The commands that each client has in flight."""
SLICE_S: Final = 2.0
SHOWN: Final = 12
"""Roughly how many samples the printed table shows. The JSON result keeps every sample."""


@dataclass(frozen=True, kw_only=True)
class GrowthOptions:
    """The settings of the experiment on the growth of disk and memory."""

    commands: Annotated[int, Flag("Commands to write.", click.IntRange(1))] = 5_000_000
    protocol: Annotated[str, PROTOCOL] = DEFAULT_PROTOCOL
    plot: Annotated[Path | None, Flag("Also draw the result, as SVG.", click.Path(dir_okay=False, path_type=Path))] = (
        None
    )


@dataclass(frozen=True, kw_only=True)
class Look:
    """The largest replica at one moment."""

    executed: int
    """The commands so far."""
    disk_bytes: int
    """The size of the files in its data directory."""
    memory_bytes: int
    """See `LocalCluster.memory_bytes`."""
    checkpoints: int


@dataclass(kw_only=True)
class GrowthResult:
    """A whole run."""

    options: GrowthOptions
    looks: list[Look] = field(default_factory=list)
    per_s: float = 0.0
    """Commands answered a second, over all slices."""
    restart_s: float = 0.0
    """From the start of a process on its data until it is linked and serves."""


async def run_growth(options: GrowthOptions, progress: Progress = lambda text: None) -> GrowthResult:
    """Write to three replicas, and restart one. Raises ClusterError if a replica ends."""
    result = GrowthResult(options=options)
    load = ClosedLoad(clients=CLIENTS, window=WINDOW, seconds=SLICE_S, warmup_s=0.0)
    with TemporaryDirectory(prefix="epaxos-growth-") as directory:
        spec = ClusterSpec(names=("r1", "r2", "r3"), directory=Path(directory), protocol=options.protocol)
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=READY_WITHIN_S)
            connects = [partial(cluster.socket_to, name) for name in spec.names]
            rates = []
            while not result.looks or result.looks[-1].executed < options.commands:
                rates.append((await trio.to_thread.run_sync(partial(run, connects, load))).per_s)
                cluster.check()
                result.looks.append(await _look(cluster))
                progress(f"{result.looks[-1].executed:,} of {options.commands:,} commands")
            result.per_s = sum(rates) / len(rates)
            progress("restarting a replica")
            await cluster.stop("r3")
            began_s = trio.current_time()
            await cluster.launch("r3")
            await cluster.wait_ready(within_s=READY_WITHIN_S)
            result.restart_s = trio.current_time() - began_s
    if options.plot is not None and charts.available():
        options.plot.write_bytes(charts.drawn(chart(to_json(result)), "svg"))
    return result


async def _look(cluster: LocalCluster) -> Look:
    statuses = [await cluster.status(name) for name in cluster.spec.names]
    return Look(
        executed=min(status["executed"] for status in statuses),
        disk_bytes=max(cluster.disk_bytes(name) for name in cluster.spec.names),
        memory_bytes=max(cluster.memory_bytes(name) for name in cluster.spec.names),
        checkpoints=min(status["checkpoints"]["kept"] for status in statuses),
    )


def as_table(result: GrowthResult) -> str:
    """Return the result as text."""
    step = max(1, len(result.looks) // SHOWN)
    rows = [
        [
            f"{look.executed:,}",
            f"{look.disk_bytes / 1e6:.0f}",
            f"{look.memory_bytes / 1e6:.0f}",
            str(look.checkpoints),
        ]
        for look in result.looks[step - 1 :: step]
    ]
    columns = [Column("commands"), Column("disk\nMB"), Column("memory\nMB"), Column("check-\npoints")]
    return "\n".join(
        [
            f"three replicas ({result.options.protocol}), {COMMANDS_AHEAD:,} keys that are overwritten again and again",
            "",
            render(columns, rows),
            "",
            f"{result.per_s:,.0f} commands/s; a restarted replica serves after {result.restart_s:.1f} s",
        ]
    )


def to_json(result: GrowthResult) -> dict[str, Any]:
    """Return the result as plain values."""
    return asdict(result) | {"last": asdict(result.looks[-1])}


def chart(result: plain.Result) -> charts.Chart:
    """Return disk and memory over the commands."""
    lines = [
        charts.Series(name, [(look["executed"] / 1e6, look[f"{name}_bytes"] / 1e6) for look in result["looks"]])
        for name in ("disk", "memory")
    ]
    return charts.Chart("Disk and memory of a replica", "Real, on the loopback", "million commands", "MB", lines)


def section(result: plain.Result) -> Iterator[str | charts.Chart]:
    """Yield the table and the chart."""
    yield from plain.section(result, "Disk and memory in a long run")
    yield chart(result)


@click.command()
@flags_of(GrowthOptions)
def growth(**chosen: Any) -> GrowthOptions:
    """Measure disk and memory while replicas write for a long time.

    Three replicas overwrite the same keys. At the end one is restarted.

    \b
    Example: python -m tests.benchmarks growth --commands 1000000
    """
    check_writable("--plot", chosen["plot"])
    if chosen["plot"] is not None and not charts.available():
        click.echo(f"epaxos: --plot is left out. {charts.HOW}", err=True)
        click.echo("epaxos: `epaxos bench report` can then draw the chart from the file of --out.", err=True)
    return GrowthOptions(**chosen)


EXPERIMENT: Final = Experiment("growth", growth, run_growth, as_table, to_json, section=section)
