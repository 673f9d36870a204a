"""The section of a report about latency."""

from __future__ import annotations

import html
import textwrap
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import product
from operator import itemgetter
from typing import Any, Final

from epaxos.bench.report.charts import Chart, Series
from epaxos.bench.report.findings import (
    FIGURES,
    Findings,
    doubts,
    ends,
    flaws,
    real_or_virtual,
    saturation,
    verdict,
)
from epaxos.bench.report.page import bullets, folded, in_ms, paragraph, table
from epaxos.bench.report.plain import Key, Result
from epaxos.terminal.tables import ms

_DETAILED_MAX: Final = 3
"""With more loads than this, only the first has charts of its own."""
_LOGARITHMIC_FROM: Final = 30
"""The ratio of the highest offered load to the lowest, from which on their axis is logarithmic."""


def section(result: Result) -> Iterator[str | Chart]:
    """Yield the chart and its finding, the wins of Raft, all cells, and the curves."""
    found = Findings(result)
    subject = _subject(found)
    yield f"<h2>{html.escape(subject)}. {html.escape(real_or_virtual(result))}</h2>"
    first, *others = list(found.loads)[: None if len(found.loads) <= _DETAILED_MAX else 1]
    yield from (by_site(found, first, kind) for kind in found.loads[first][0]["kinds"])
    yield from _finding(found)
    yield paragraph(found.method(), "dim")
    if any(verdict(ours, raft, kind, "p50") for _, kind, ours, raft in found.duels()):
        yield from _wins_of_raft(found)
    yield "<h3>Every cell</h3>"
    yield table(*found.latencies())
    yield from (paragraph(text, "caution") for text in found.cautions())
    yield paragraph(found.legend, "dim")
    yield from curves(found)
    yield from (by_site(found, load, kind) for load in others for kind in found.loads[load][0]["kinds"])
    yield from (_distribution(found, load) for load in (first, *others))
    yield folded("The median at each site", table(*found.sites()))
    yield folded("Bounds, tails and costs", table(*found.costs()) + paragraph(found.about_costs(), "dim"))
    rows = [[site, *map(ms, row)] for site, row in zip(result["sites"], result["rtt_us"], strict=True)]
    yield folded("Round trips, ms", table(["", *result["sites"]], rows, 1))


def _finding(found: Findings) -> Iterator[str]:
    """Yield the answer in one line, and what a reader must know beside it. A click unfolds the other figures."""
    if answer := found.answer():
        yield paragraph(answer, "finding")
        yield folded("Ratios, p99 and other loads", bullets(found.rankings()))
    else:
        yield paragraph(" ".join(found.rankings()), "finding")
    yield from (paragraph(text, "caution") for text in [*found.outages(), *found.advice(), *found.detours()])


def _wins_of_raft(found: Findings) -> Iterator[str]:
    yield "<h3>Where Raft is faster</h3>"
    losses = found.losses()
    undecided = found.undecided_losses()
    if losses.rows:
        yield table(*losses)
    if undecided.rows:
        yield paragraph("Raft may be faster in these figures. They are undecided, since their intervals overlap.")
        yield table(*undecided)
    if not (losses.rows or undecided.rows):
        yield paragraph("Raft is faster in no figure that can be compared.")


def _subject(found: Findings) -> str:
    """Return a heading that tells this comparison from others on the same page."""
    workloads = list(dict.fromkeys(cell["keys"] for cell in found.cells))
    varied = {"offered load": found.rates, "disk": found.disks, "links": found.networks, "workload": workloads}
    by = next((name for name, values in varied.items() if len(values) > 1), None)
    if by == "workload":
        by = "conflict rate" if all(cell["zipf"] is None for cell in found.cells) else by
    leased = ", with local reads" if found.result["load"].get("local_reads") else ""
    return (f"Latency by {by}" if by else f"Latency with {workloads[0]}") + leased


def by_site(found: Findings, load: str, kind: str = "writes") -> Chart:
    """Return the median of each system at each site, with the optimum or the medians of the plan."""
    cells = found.loads[load]
    names = {site: f"{site}\n{100 * share:.3g} %" for site, share in found.weights.items()}
    bars = [
        Series(
            cell["shown"],
            [(names.get(site, site), in_ms(us)) for site, us in cell["kinds"][kind]["sites"].items()],
            doubts=[bool(doubts(cell))] * len(cell["sites"]),
            computed=[in_ms(cell["kinds"][kind]["computed_medians"].get(site)) for site in names],
        )
        for cell in cells
    ]
    marks = Series("optimum", [(site, in_ms(found.optimum()[site])) for site in cells[0]["sites"]])
    axis = "site of the client" + ", and its share of the load" * bool(names)
    title = f"Median latency of {kind}, {load}"
    chart = Chart(title, real_or_virtual(found.result), axis, "ms", bars, style="bars", marks=None if names else marks)
    if all(median_ms < 1 for each in bars for _, median_ms, *_ in each.shown()):
        return replace(chart, replacement=f"{title}: below 1 ms at every site.")
    return chart


def _distribution(found: Findings, load: str) -> Chart:
    lines = []
    for cell in found.loads[load]:
        steps = cell["pooled_cdf_us"]
        points = [(us / 1000, at / (len(steps) - 1)) for at, us in enumerate(steps)]
        lines.append(Series(cell["shown"], points, doubts=[bool(doubts(cell))] * len(points)))
    return Chart(f"All latencies, {load}", real_or_virtual(found.result), "ms", "share of commands", lines, "curves")


def curves(found: Findings) -> Iterator[Chart]:
    """Yield latency by conflict rate, workload, offered load, disk and links, where the result has several of them."""

    def having(**fixed: object) -> list[Result]:
        return [cell for cell in found.cells if all(cell[name] == value for name, value in fixed.items())]

    def method(*fixed: str) -> str:
        return ", ".join(filter(None, (real_or_virtual(found.result), *fixed)))

    workloads = dict.fromkeys(cell["keys"] for cell in found.cells)
    settings = {cell["setting"]: cell["setting"] if len(found.networks) > 1 else cell["disk"] for cell in found.cells}
    for rate, setting in product(found.rates, settings):
        cells, at = having(offered_per_s=rate, setting=setting), method(f"{rate:,.0f}/s", settings[setting])
        plain = sorted((cell for cell in cells if cell["zipf"] is None), key=itemgetter("conflict"))
        skewed = sorted((cell for cell in cells if cell["zipf"] is not None), key=itemgetter("keys"))
        frame = Chart("conflict rate", at, "% of the commands on one key", "ms", ())
        yield from _along(frame, plain, lambda cell: 100 * cell["conflict"])
        yield from _along(Chart("workload", at, "workload", "ms", (), "bars"), skewed, itemgetter("keys"))
    for keys, setting in product(workloads, settings):
        frame = Chart("offered load", method(keys, settings[setting]), "commands/s at all sites", "ms", ())
        frame = replace(frame, is_logarithmic=found.rates[-1] >= _LOGARITHMIC_FROM * found.rates[0])
        yield from _along(frame, having(keys=keys, setting=setting), itemgetter("offered_per_s"), hidden=flaws)
    for keys, rate in product(workloads, found.rates):
        varied = "links" if len(found.networks) > 1 else "disk"
        frame = Chart(varied, method(keys, f"{rate:,.0f}/s"), varied, "ms", (), "bars")
        cells = having(keys=keys, offered_per_s=rate)
        yield from _along(frame, cells, lambda cell: textwrap.fill(settings[cell["setting"]], 14))


def _along(
    frame: Chart, cells: list[Result], x: Callable[[Result], Any], hidden: Callable[[Result], list[str]] = doubts
) -> Iterator[Chart]:
    for kind, name in product(("writes", "reads"), FIGURES):
        having = [cell for cell in cells if kind in cell["kinds"]]
        series = []
        for label in dict.fromkeys(cell["shown"] for cell in having):
            own = [cell for cell in having if cell["shown"] == label]
            points = [(x(cell), in_ms(cell["kinds"][kind][name])) for cell in own]
            ends_us = [ends(cell["kinds"][kind], name) for cell in own]
            intervals = [None if us is None else (us[0] / 1000, us[1] / 1000) for us in ends_us]
            hollow = [bool(saturation(cell)) and not hidden(cell) for cell in own]
            series.append(Series(label, points, intervals, [bool(hidden(cell)) for cell in own], hollow))
        if len({point[0] for each in series for point in each.shown()}) > 1:
            yield replace(frame, title=f"{name} of {kind} by {frame.title}", series=series)


def metrics(result: Result) -> Iterator[tuple[Key, float]]:
    """Yield the milliseconds at every site and of all sites together, and those of reads and writes in a mix."""
    for cell in Findings(result).cells:
        where = {site: figures["execute_us"] for site, figures in cell["sites"].items()} | {"all": cell["pooled_us"]}
        if len(cell["kinds"]) > 1:
            where |= {f"all, {kind}": latency for kind, latency in cell["kinds"].items()}
        for (site, us), name in product(where.items(), FIGURES):
            if us[name] is not None:
                yield Key(cell["workload"] + cell["variant"], cell["label"], site, f"{name}, ms"), us[name] / 1000
