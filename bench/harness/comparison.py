"""The result of a comparison, as plain values for reports and as tables for people."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from epaxos.bench.harness.places import in_words
from epaxos.bench.load.tally import percentile
from epaxos.terminal.tables import ABSENT, Column, count, ms, percent, ratio, render

SHARES: Final = {"p50": 0.50, "p90": 0.90, "p99": 0.99, "p99.9": 0.999}
CDF_STEPS: Final = 200

Percentiles = dict[str, int | None]
"""Name of a percentile -> microseconds, or None if there are too few samples for it."""


def percentiles(ascending_us: Sequence[int]) -> Percentiles:
    """Return the percentiles of samples in ascending order."""
    return {name: percentile(ascending_us, share) for name, share in SHARES.items()}


def steps(ascending_us: Sequence[int]) -> list[int]:
    """Return the distribution at equal steps, from the fastest to the slowest."""
    if not ascending_us:
        return []
    last = len(ascending_us) - 1
    return [ascending_us[round(step * last / CDF_STEPS)] for step in range(CDF_STEPS + 1)]


@dataclass(frozen=True, kw_only=True)
class SiteFigures:
    """One site of one cell. Times are in microseconds."""

    optimum_us: int
    """The computed round trip to the nearest majority."""
    bound_us: int
    """The computed minimum of the protocol at this site, under its leader."""
    commit_us: Percentiles
    """The time from submission to decision, as the replica measured it. Empty if it was not measured."""
    execute_us: Percentiles
    """The latency for a client, from the intended send time to the reply."""
    cdf_us: list[int]
    fast_share: float | None
    """The share of all commands, conflicting or not, that committed on the fast path."""
    answered: int
    failed: int


@dataclass(frozen=True, kw_only=True)
class Cell:
    """One protocol under one leader at one share of conflicting commands."""

    protocol: str
    leader: str | None
    conflict: float
    """The share of the commands on the one hot key."""
    zipf: float | None
    """The Zipf exponent of the other keys, or None if each client has its own."""
    sites: dict[str, SiteFigures]
    pooled_us: Percentiles
    pooled_cdf_us: list[int]
    recoveries: int
    groups: dict[str, int | None]
    """p50 and max of the number of batches that executed together because they depend on one another."""
    syncs_a_command: float | None
    """The number of disk syncs of all replicas for each command."""
    bytes_a_command: float | None
    """The number of bytes on all links for each command."""
    busy_share: float | None
    """The share of the machine's CPU time that was used under the load, or None in virtual time."""

    @property
    def workload(self) -> str:
        """The distribution of the keys, in a word or two."""
        return percent(self.conflict) if self.zipf is None else f"Zipf {self.zipf:g}"

    @property
    def label(self) -> str:
        """The protocol and its leader."""
        return self.protocol if self.leader is None else f"{self.protocol}, leader {self.leader}"

    @property
    def mean_p50_us(self) -> float | None:
        """The mean over the sites of the median execution."""
        return _mean([site.execute_us["p50"] for site in self.sites.values()])

    @property
    def mean_bound_us(self) -> float:
        """The mean over the sites of the computed bound."""
        return sum(site.bound_us for site in self.sites.values()) / len(self.sites)

    @property
    def mean_fast_share(self) -> float | None:
        """The mean over the sites of the fast-path share, or None if the protocol has none."""
        return _mean([site.fast_share for site in self.sites.values()])


def _mean(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) / len(known) if known and len(known) == len(values) else None


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """A whole run."""

    matrix: str
    backend: str
    """The way in which the links were emulated. With `virtual` the engines ran in virtual time."""
    load: dict[str, Any]
    """The load of every site without the share of conflicts, and the seed."""
    sites: tuple[str, ...]
    rtt_us: tuple[tuple[int, ...], ...]
    cells: list[Cell] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        """Return the result as plain values."""
        derived = ("label", "workload", "mean_p50_us", "mean_bound_us", "mean_fast_share")
        return {
            **asdict(self),
            "cells": [asdict(cell) | {name: getattr(cell, name) for name in derived} for cell in self.cells],
        }


# ------------------------------------------------------------------------------------------------------------ tables


def as_table(result: Comparison) -> str:
    """Return the result as text: the mean of each cell, then the median at every site."""
    load = result.load
    return "\n".join(
        [
            f"{result.matrix}: {len(result.sites)} sites, {load['clients']} open-loop clients at each,"
            f" {load['rate_per_s']:g} commands/s a client, {load['seconds']:g} s a cell, seed {load['seed']}",
            in_words(result.backend),
            "",
            _cells(result),
            "",
            "Execution in milliseconds, from the intended send time to the reply. Percentiles are over all sites.",
            f"{ABSENT}: too few samples. Bounds are computed. SCC: the batches that execute",
            "together. Syncs, and bytes between replicas, are sums over all replicas. Busy: the CPUs of this",
            "machine. Near 100 % the latencies contain the wait for a CPU: lower --rate.",
            "",
            _sites(result),
        ]
    )


def _cells(result: Comparison) -> str:
    rows = []
    for cell in result.cells:
        raft_us, mean_us = _best_raft_us(result, cell.workload), cell.mean_p50_us
        rows.append(
            [
                cell.workload,
                cell.label,
                ms(cell.mean_bound_us),
                ms(mean_us),
                *(ms(cell.pooled_us[name]) for name in ("p90", "p99", "p99.9")),
                percent(cell.mean_fast_share),
                ratio(raft_us / mean_us if raft_us is not None and mean_us else None),
                "/".join(count(cell.groups[name]) for name in ("p50", "max")),
                ratio(cell.syncs_a_command),
                count(cell.bytes_a_command),
                percent(cell.busy_share),
            ]
        )
    columns = [
        *(Column("conflict"), Column("protocol", right=False), Column("bound\nmean"), Column("execution\nmean p50")),
        *(Column("p90"), Column("p99"), Column("p99.9"), Column("fast\npath"), Column("best Raft\n/ this")),
        *(Column("SCC\np50/max"), Column("a command\nsyncs"), Column("bytes"), Column("CPU\nbusy")),
    ]
    return render(columns, rows)


def _best_raft_us(result: Comparison, workload: str) -> float | None:
    cells = [cell for cell in result.cells if cell.leader is not None and cell.workload == workload]
    return min((cell.mean_p50_us for cell in cells if cell.mean_p50_us is not None), default=None)


def _sites(result: Comparison) -> str:
    if not result.cells:
        return ""
    rows = [["", "optimum, computed", *(ms(site.optimum_us) for site in result.cells[0].sites.values())]]
    rows += [
        [cell.workload, cell.label, *(ms(site.execute_us["p50"]) for site in cell.sites.values())]
        for cell in result.cells
    ]
    return render([Column("conflict"), Column("execution p50", right=False), *map(Column, result.sites)], rows)
