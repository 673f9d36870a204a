"""EPaxos against Raft under its best leader, on placements that are drawn from a matrix, in virtual time.

Every site has a voter and equal clients, which only write. Raft orders all commands alike, whatever their keys, so it
runs once for each placement.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations, zip_longest
from random import Random
from typing import Annotated, Any, Final

import click

from epaxos.bench.experiments.compare import CompareOptions, run_compare
from epaxos.bench.harness.comparison import CDF_STEPS, Cell
from epaxos.bench.harness.experiment import Experiment, kept_if_interrupted
from epaxos.bench.harness.options import Flag, OnMatrix, flags_of, numbers
from epaxos.bench.report import plain
from epaxos.runtime.terminal.amount import POSITIVE, Amount
from epaxos.runtime.terminal.columns import Column, render
from epaxos.testing.sim.workers import in_order

LOADS: Final[dict[str, dict[str, Any]]] = {
    "2 % conflicts": {"conflicts": (0.02,)},
    "Zipf 0.99": {"conflicts": (), "zipf": (0.99,)},
    "one key": {"conflicts": (1.0,)},
}
TIE: Final = 0.03
"""Raft wins a figure if that of EPaxos is higher by more than this share."""

Figures = dict[str, float]
"""`p50`, `mean` and `p99` of the writes of all sites, in microseconds."""


@dataclass(frozen=True, kw_only=True)
class PlacementsOptions(OnMatrix):
    """The settings of the experiment on placements."""

    sizes: Annotated[
        tuple[int, ...], Flag("Numbers of sites.", parse=partial(numbers, "--sizes", kind=int), metavar="N,N,…")
    ] = (3, 5, 7)
    count: Annotated[int, Flag("Placements of each size, if the matrix has so many.", click.IntRange(1))] = 30
    rate_per_s: Annotated[float, Flag("Commands per second of all sites together.", POSITIVE, "--rate")] = 40.0
    seconds: Annotated[float, Flag("Measured time of each load.", Amount(1, 3600))] = 10.0
    seed: Annotated[int, Flag("Seed of the placements, the arrival times and the keys.")] = 1
    jobs: Annotated[int, Flag("The number of processes.", click.IntRange(1))] = 1


@dataclass(frozen=True, kw_only=True)
class Placed:
    """The figures of one placement."""

    sites: tuple[str, ...]
    raft: Figures
    epaxos: dict[str, Figures]
    """For each of `LOADS`."""
    failed: int
    """The number of commands without a reply."""


@dataclass(frozen=True, kw_only=True)
class PlacementsResult:
    """All placements, and the loads under which Raft has the better mean."""

    options: PlacementsOptions
    placements: list[Placed]
    wrong: list[str]


def run_placements(options: PlacementsOptions, progress: Callable[[str], None] = lambda text: None) -> PlacementsResult:
    """Measure each drawn placement. Raises as `run_compare`."""
    result = PlacementsResult(options=options, placements=[], wrong=[])
    drawn = list(_drawn(options))
    run = partial(_run, options)
    with kept_if_interrupted(result, result.placements):
        for placed in map(run, drawn) if options.jobs == 1 else in_order(run, drawn, options.jobs):
            result.placements.append(placed)
            result.wrong.extend(_faults(placed))
            progress(f"{len(result.placements)} of {len(drawn)}: {'  '.join(_row(placed))}")
    return result


def _drawn(options: PlacementsOptions) -> Iterator[tuple[str, ...]]:
    """Yield the placements with the sizes in turn, so that an interrupted run has some of each."""
    sites = options.load_matrix().sites
    by_size = [list(combinations(sites, size)) for size in options.sizes]
    for every in by_size:
        Random(options.seed).shuffle(every)
    for turn in zip_longest(*(every[: options.count] for every in by_size)):
        yield from filter(None, turn)


def _run(options: PlacementsOptions, sites: tuple[str, ...]) -> Placed:
    common = CompareOptions(
        matrix=options.matrix,
        sites=sites,
        backend="virtual",
        leaders=("best",),
        clients=1,
        rate_per_s=options.rate_per_s / len(sites),
        seconds=options.seconds,
        seed=options.seed,
    )

    def cell(protocol: str, load: dict[str, Any]) -> Cell:
        return run_compare(replace(common, protocols=(protocol,), **load), lambda text: None).cells[0]

    raft = cell("raft", LOADS["2 % conflicts"])
    ours = {name: cell("epaxos", load) for name, load in LOADS.items()}
    return Placed(
        sites=sites,
        raft=_figures(raft),
        epaxos={name: _figures(each) for name, each in ours.items()},
        failed=sum(site.failed for each in (raft, *ours.values()) for site in each.sites.values()),
    )


def _figures(cell: Cell) -> Figures:
    steps_us = cell.pooled_cdf_us
    mean_us = round(cell.kinds["writes"].mean or 0)
    return {"p50": steps_us[CDF_STEPS // 2], "mean": mean_us, "p99": steps_us[CDF_STEPS * 99 // 100]}


def _faults(placed: Placed) -> Iterator[str]:
    where = ",".join(placed.sites)
    if placed.failed:
        yield f"{where}: {placed.failed} commands got no reply"
    for load, ours in placed.epaxos.items():
        if ours["mean"] > (1 + TIE) * placed.raft["mean"]:
            yield f"{where}, {load}: Raft has the better mean"


def _row(placed: Placed) -> list[str]:
    def shown(figures: Figures) -> str:
        return " / ".join(
            f"{us / 1000:.0f}{'*' * (us > (1 + TIE) * placed.raft[name])}" for name, us in figures.items()
        )

    return [",".join(placed.sites), *map(shown, (placed.raft, *placed.epaxos.values()))]


def as_table(result: PlacementsResult) -> str:
    """Return the result as text."""
    options = result.options
    columns = [Column("sites", right=False), Column("raft"), *(Column(f"epaxos\n{load}") for load in LOADS)]
    return "\n".join(
        [
            f"{options.where}, {options.rate_per_s:g} writes/s in all for {options.seconds:g} s, virtual time",
            f"p50 / mean / p99 in ms; * marks a figure that Raft wins by more than {100 * TIE:g} %",
            "",
            render(columns, [_row(each) for each in sorted(result.placements, key=lambda each: len(each.sites))]),
            *result.wrong,
        ]
    )


@click.command()
@flags_of(PlacementsOptions)
def placements(**chosen: Any) -> PlacementsOptions:
    """Compare EPaxos with Raft on drawn placements, in virtual time. It fails if Raft has the better mean in one.

    \b
    Example: python -m tests.benchmarks placements --matrix gcp13 --sizes 5 --count 3
    """
    return PlacementsOptions(**chosen)


_SECTION: Final = partial(plain.section, title="EPaxos against Raft on drawn placements. Virtual time")
EXPERIMENT: Final = Experiment("placements", placements, run_placements, as_table, section=_SECTION)
