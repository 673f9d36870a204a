"""The findings of a comparison as sentences and tables, shared by the terminal, the report and the manual."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from epaxos.bench.harness.places import in_words
from epaxos.bench.report.plain import Result
from epaxos.protocols.registry import RAFT
from epaxos.terminal.tables import Column, count, ms, percent, ratio, render

BUSY_MAX: Final = 0.85
LAG_MAX_US: Final = 10_000
"""Beyond these the CPUs, or the load generator, count as saturated."""
LOSS: Final = 1.03
"""A smaller ratio between two latencies is a tie."""

LEGEND: Final = (
    "Milliseconds from the intended send time to the reply. p50 is the mean of the sites' medians, and p99 is over all"
    " sites. ± is the 95 % confidence interval over the seeds. A ratio above 1 means faster than Raft under its best"
    " measured leader. –: too few samples, or not measured."
)
COSTS: Final = (
    "Reads and writes together. The bound is computed. SCC: the batches that execute together. Syncs, and bytes between"
    " replicas, are for each command, over all replicas. Busy: the CPUs of the machine."
)


class Table(NamedTuple):
    """A table whose first `names` columns are text."""

    head: list[str]
    rows: list[list[str]]
    names: int = 3

    def text(self) -> str:
        """Return it for a terminal."""
        return render([Column(title, right=at >= self.names) for at, title in enumerate(self.head)], self.rows)


def real_or_virtual(result: Result) -> str:
    """Return the kind of a result and its links, in a few words."""
    kind = {"virtual": "Virtual time, on", "live": "Real, cluster"}.get(result["backend"], "Real, on emulated")
    return f"{kind} {result['matrix']}"


def doubts(cell: Result) -> list[str]:
    """Return the reasons why the figures of a cell do not show the protocol alone."""
    found = []
    if (cell.get("busy_share") or 0) > BUSY_MAX:
        found.append(f"the CPUs were saturated ({percent(cell['busy_share'])} busy)")
    if (cell.get("replica_share") or 0) > BUSY_MAX:
        found.append("a replica saturated its CPU")
    if (cell.get("lag_us") or 0) > LAG_MAX_US:
        found.append(f"the load generator was saturated (p99 {ms(cell['lag_us'])} ms late)")
    if failed := sum(site["failed"] for site in cell["sites"].values()):
        found.append(f"{failed} commands failed and are in no percentile")
    return found


def _complete(cell: Result, result: Result) -> Result:
    """Return a cell with the fields that files of earlier releases lack. Those have only writes."""
    keys = f"{100 * cell['conflict']:g} % conflicts" if cell["zipf"] is None else cell["workload"]
    writes = {"p50": cell["mean_p50_us"], "p99": cell["pooled_us"]["p99"], "p50_error": None, "p99_error": None}
    writes["sites"] = {site: each["execute_us"]["p50"] for site, each in cell["sites"].items()}
    offered = len(cell["sites"]) * result["load"]["clients"] * result["load"]["rate_per_s"]
    earlier = {"about": keys, "kinds": {"writes": writes}, "offered_per_s": offered}
    return earlier | cell | {"keys": cell.get("name") or keys, "marked": cell["label"] + " !" * bool(doubts(cell))}


class Findings:
    """A result of `compare`, of any release."""

    def __init__(self, result: Result) -> None:
        self.result = result
        self.cells = [_complete(cell, result) for cell in result["cells"]]
        self.rates = sorted({cell["offered_per_s"] for cell in self.cells})
        self.loads: dict[str, list[Result]] = {}
        """A workload, with its rate if there are several -> its cells."""
        for cell in self.cells:
            cell["rate"] = f", {cell['offered_per_s']:,.0f}/s" * (len(self.rates) > 1)
            self.loads.setdefault(cell["keys"] + cell["rate"], []).append(cell)

    def method(self) -> str:
        """Return how the figures were made."""
        result, load = self.result, self.result["load"]
        first, seeds = load["seed"], load.get("seeds", 1)
        drawn = f"seed {first}" if seeds == 1 else f"each of the seeds {first} to {first + seeds - 1}"
        where = f"each of {len(result['sites'])} sites" if len(result["sites"]) > 1 else result["sites"][0]
        mixes = dict.fromkeys(
            (f" of {cell['name']}", cell["about"]) if cell.get("name") else ("", cell["about"].partition(", ")[2])
            for cell in self.cells
        )
        return " ".join(
            [
                f"{real_or_virtual(result)}: {in_words(result['backend'])}{', with TLS' * load.get('tls', False)}.",
                f"Open-loop clients, {load['clients']} at {where}, offer",
                f"{' or '.join(f'{rate:,.0f}' for rate in self.rates)} commands/s in all,",
                f"for {load['seconds']:g} s with {drawn}.",
                *(f"Commands{name}: {mix}." for name, mix in mixes if mix),
                *["Every replica of this project holds a read lease for all keys."] * load.get("local_reads", False),
                *result.get("notes", ()),
            ]
        )

    def raft(self, load: str) -> Result | None:
        """Return the cell of Raft with the lowest median under a load."""
        cells = [cell for cell in self.loads[load] if cell["protocol"] == RAFT.name]
        return min(
            cells, key=lambda cell: math.inf if cell["mean_p50_us"] is None else cell["mean_p50_us"], default=None
        )

    def duels(self) -> Iterator[tuple[str, str, Result, Result]]:
        """Yield (load, reads or writes, the cell without a leader, that of Raft)."""
        for load, kind, cell in self.each():
            if cell["leader"] is None and (raft := self.raft(load)):
                yield load, kind, cell, raft

    def each(self) -> Iterator[tuple[str, str, Result]]:
        """Yield (load, reads or writes, cell) in the order of the tables."""
        for load, cells in self.loads.items():
            yield from ((load, kind, cell) for kind in cells[0]["kinds"] for cell in cells)

    def headline(self) -> str:
        """Return the finding for the first load, and for the one at which EPaxos fares worst."""
        duels = [each for each in self.duels() if _ratio(each[3], each[2], each[1], "p50")]
        if not duels:
            for load, kind, cell in self.each():
                if (us := cell["kinds"][kind]["p50"]) is not None:  # a local read takes no virtual time
                    return f"With {load}, {kind} take {ms(us)} ms at the median ({cell['marked']})."
            if failed := {name for cell in self.cells for name, site in cell["sites"].items() if site["failed"]}:
                return f"Commands failed at {', '.join(sorted(failed))}: too few are left for an overall median."
            return "There are too few samples for a median: raise --seconds or --rate."
        load, kind, ours, raft = duels[0]
        text = (
            f"With {load}, {kind} take {ms(ours['kinds'][kind]['p50'])} ms at the median with EPaxos. Raft, led from"
            f" {raft['leader']}, takes {ms(raft['kinds'][kind]['p50'])} ms:"
            f" {ratio(_ratio(raft, ours, kind, 'p50'))} times as long."
        )
        named = [ours, raft]
        if tails := [each for each in duels if _ratio(each[3], each[2], each[1], "p99")]:
            load, kind, ours, raft = min(tails, key=lambda each: _ratio(each[3], each[2], each[1], "p99") or 0)
            text += (
                f" At p99 EPaxos compares worst for {kind} with {load}:" if len(tails) > 1 else " The p99 of EPaxos is"
            )
            text += f" {ms(ours['kinds'][kind]['p99'])} ms against Raft's {ms(raft['kinds'][kind]['p99'])} ms."
            named += [ours, raft]
        return text + " Some of these runs were saturated or lost commands." * any(map(doubts, named))

    def losses(self) -> Table:
        """Return every figure in which Raft beats EPaxos."""
        rows = []
        for load, kind, cell, raft in self.duels():
            ours, theirs = cell["kinds"][kind], raft["kinds"][kind]
            pairs = [(name, ours[name], theirs[name]) for name in ("p50", "p99")]
            pairs += [(f"p50 at {site}", us, theirs["sites"].get(site)) for site, us in ours["sites"].items()]
            rows += [
                [load, kind, name + " !" * bool(doubts(cell) or doubts(raft)), ms(us), ms(raft_us)]
                for name, us, raft_us in pairs
                if us and raft_us and us > LOSS * raft_us
            ]
        return Table(["workload", "of", "figure", "EPaxos, ms", "Raft, ms"], rows)

    def cautions(self) -> list[str]:
        """Return a sentence for each cell that is marked with an exclamation mark."""
        return [
            f"! {load}, {cell['label']}: {'; '.join(doubts(cell))}."
            for load, cells in self.loads.items()
            for cell in cells
            if doubts(cell)
        ]

    def latencies(self) -> Table:
        """Return the main table, which `LEGEND` explains. It has ratios if Raft was measured."""
        compared = ("p50", "p99") if any(map(self.raft, self.loads)) else ()
        local = ["local"] if self.result["load"].get("local_reads") else []
        rows = [
            [
                *(load, kind, cell["marked"]),
                *(_with_interval(cell["kinds"][kind], name) for name in ("p50", "p99")),
                *(ratio(_ratio(self.raft(load), cell, kind, name)) for name in compared),
                *(percent(cell["local_share"]) if kind == "reads" else "" for _ in local),
            ]
            for load, kind, cell in self.each()
        ]
        return Table(
            ["workload", "of", "protocol", "p50", "p99", *(f"Raft / this,\n{name}" for name in compared), *local], rows
        )

    def optimum(self) -> dict[str, int]:
        """Return the round trip from each site to its nearest majority."""
        return {site: each["optimum_us"] for cell in self.cells for site, each in cell["sites"].items()}

    def sites(self) -> Table:
        """Return the median at each site."""
        optimum = self.optimum()
        rows = [["", "", "optimum, computed", *map(ms, optimum.values())]]
        rows += [
            [load, kind, cell["marked"], *(ms(cell["kinds"][kind]["sites"].get(site)) for site in optimum)]
            for load, kind, cell in self.each()
        ]
        return Table(["workload", "p50 of", "protocol", *optimum], rows)

    def costs(self) -> Table:
        """Return the table that `COSTS` explains."""
        rows = [
            [
                *(load, cell["marked"], ms(cell["mean_bound_us"])),
                *(ms(cell["pooled_us"][name]) for name in ("p90", "p99", "p99.9")),
                percent(cell["mean_fast_share"]),
                "/".join(count(cell["groups"][name]) for name in ("p50", "max")),
                *(ratio(cell["syncs_a_command"]), count(cell["bytes_a_command"]), percent(cell.get("busy_share"))),
            ]
            for load, cells in self.loads.items()
            for cell in cells
        ]
        head = ["workload", "protocol", "bound", "p90", "p99", "p99.9", "fast\npath", "SCC\np50/max"]
        return Table([*head, "syncs", "bytes", "busy"], rows, 2)

    def text(self) -> str:
        """Return everything for a terminal."""
        method, legend, costs, headline = (
            textwrap.fill(each, 110) for each in (self.method(), LEGEND, COSTS, self.headline())
        )
        main = "\n".join([self.latencies().text(), *self.cautions()])
        return "\n\n".join([method, main, legend, self.sites().text(), self.costs().text(), costs, headline])


def _ratio(raft: Result | None, cell: Result, kind: str, name: str) -> float | None:
    above, below = raft["kinds"][kind][name] if raft else None, cell["kinds"][kind][name]
    return above / below if above and below else None


def _with_interval(latency: dict[str, Any], name: str) -> str:
    error = latency[f"{name}_error"]
    return ms(latency[name]) + ("" if error is None else f" ± {ms(error)}")
