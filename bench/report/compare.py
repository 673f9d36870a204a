"""The section of a report about latency."""

import html
import textwrap
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import filterfalse, product
from operator import itemgetter
from typing import Any, Final

from epaxos.bench.report.charts import Chart, Series
from epaxos.bench.report.conclusions import (
    FIGURES,
    Findings,
    doubts,
    ends,
    flaws,
    in_voters,
    real_or_virtual,
    saturation,
    verdict,
)
from epaxos.bench.report.page import bullets, folded, in_ms, paragraph, table
from epaxos.bench.report.plain import Key, Result
from epaxos.runtime.terminal.columns import ms, per_s

_DETAILED_MAX: Final = 3
"""With more loads than this, a page has the charts of only the first load of each workload."""
_LOGARITHMIC_FROM: Final = 30
"""The ratio of the highest offered load to the lowest, from which on their axis is logarithmic."""
_FIVE: Final = {"CA": "California", "VA": "Virginia", "IR": "Ireland", "EU": "Ireland", "OR": "Oregon", "JP": "Japan"}
_REGIONS: Final = dict.fromkeys(("gryff5", "epaxos5", "sosp13"), _FIVE)
"""A matrix -> the names of its sites. Other matrices use the same letters for other places."""


def section(result: Result) -> Iterator[str | Chart]:
    """Yield the chart and its finding, the wins of Raft, all cells, and the curves."""
    found = Findings(result)
    subject = _subject(found) + f", {in_voters(found.sizes)}" * bool(found.weights)
    yield f"<h2>{html.escape(subject)}. {html.escape(real_or_virtual(result))}</h2>"
    first, *others = found.loads
    yield from (by_site(found, first, kind) for kind in found.loads[first][0]["kinds"])
    yield from _finding(found)
    yield from map(paragraph, found.trace())
    if found.is_by_size:
        yield "<h3>By the number of voters</h3>"
        yield table(*found.by_size())
    yield paragraph(found.method(), "dim")
    if any(verdict(ours, raft, kind, found.middle) for _, kind, ours, raft in found.duels()):
        yield from _wins_of_raft(found)
    yield "<h3>Every cell</h3>"
    yield table(*found.latencies())
    yield from (paragraph(text, "caution") for text in found.cautions())
    yield paragraph(found.legend, "dim")
    yield from curves(found)
    details = [(load, by_site(found, load, kind)) for load in others for kind in found.loads[load][0]["kinds"]]
    details += [(load, distribution(found, load)) for load in found.loads]
    details += [(load, chart) for load in found.loads for chart in timelines(found, load)]
    firsts = {(cells[0]["keys"], cells[0]["size"]): load for load, cells in reversed(found.loads.items())}.values()
    shown = found.loads if len(found.loads) <= _DETAILED_MAX else firsts
    yield from (replace(chart, is_on_page=load in shown) for load, chart in details)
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
        yield paragraph("Raft may be faster in these figures. Their intervals overlap, so that is not significant.")
        yield table(*undecided)
    if not (losses.rows or undecided.rows):
        yield paragraph("Raft is faster in no figure that can be compared.")


def _subject(found: Findings) -> str:
    """Return a heading that tells this comparison from others on the same page."""
    workloads = list(dict.fromkeys(cell["keys"] for cell in found.cells))
    varied = {"disk": found.disks, "links": found.networks, "workload": workloads}
    if len(found.rates) > 1:  # a page often has several such sections, so their headings begin differently
        return f"From {per_s(found.rates[0])} to {per_s(found.rates[-1])} commands/s, {workloads[0]}{_mode(found)}"
    by = next((name for name, values in varied.items() if len(values) > 1), None)
    if by == "workload":
        by = "conflict rate" if all(cell["zipf"] is None for cell in found.cells) else by
    return (f"Latency by {by}" if by else f"Latency with {workloads[0]}") + _mode(found)


def _mode(found: Findings) -> str:
    """Return the settings without which the figures would mislead, each after a comma."""
    load = found.result["load"]
    shared = f", on one {load.get('connection')} connection" * ("connection" in load)
    return ", with local reads" * bool(load.get("local_reads")) + shared


def _regions(found: Findings) -> dict[str, str]:
    """Return the names of the sites, if they are known."""
    return _REGIONS.get(found.result["matrix"].partition(" ")[0], {})


def _method(found: Findings, *fixed: str) -> str:
    """Return the line under the title of a chart, which must explain a copy of that chart too."""
    names = [_regions(found).get(site) for site in found.result["sites"]]
    where = f"links ({', '.join(map(str, names))})" if all(names) else ""
    return "; ".join(filter(None, (real_or_virtual(found.result, where) + _mode(found), *fixed)))


def _label(found: Findings, cell: Result) -> str:
    """Return the system of a cell, as a legend names it."""
    system, leader = cell["system"], cell["leader"]
    return system if leader is None else f"{system}, leader in {_regions(found).get(leader, leader)}"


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
            label=_label(found, cell),
        )
        for cell in cells
    ]
    marks = Series("optimum", [(site, in_ms(found.optimum()[site])) for site in cells[0]["sites"]])
    axis = "site of the client" + ", and its share of the load" * bool(names)
    title = f"Median latency of {kind}, {load}"
    ticks = {names.get(site, site): names.get(site, site).replace(site, name) for site, name in _regions(found).items()}
    chart = Chart(title, _method(found), axis, "ms", bars, style="bars", marks=None if names else marks, ticks=ticks)
    if all(median_ms < 1 for each in bars for _, median_ms, *_ in each.shown()):
        return replace(chart, replacement=f"{title}: below 1 ms at every site.")
    return chart


def distribution(found: Findings, load: str) -> Chart:
    """Return the share of all commands that are answered within each time."""
    lines = []
    for cell in found.loads[load]:
        steps = cell["pooled_cdf_us"]
        points = [(us / 1000, at / (len(steps) - 1)) for at, us in enumerate(steps)]
        lines.append(
            Series(cell["shown"], points, doubts=[bool(doubts(cell))] * len(points), label=_label(found, cell))
        )
    return Chart(f"All latencies, {load}", _method(found), "ms", "share of commands", lines, "curves")


def timelines(found: Findings, load: str) -> Iterator[Chart]:
    """Yield the mean and the longest latency of all commands, by the time at which they were due."""
    for column, name in enumerate(("Mean", "Longest"), 1):
        lines = []
        for cell in found.loads[load]:
            points = [(interval[0], interval[column] / 1000) for interval in cell["timeline"]]
            doubted = [bool(doubts(cell))] * len(points)
            lines.append(Series(cell["shown"], points, doubts=doubted, label=_label(found, cell)))
        yield Chart(f"{name} latency over time, {load}", _method(found), "s from the start", "ms", lines)


def curves(found: Findings) -> Iterator[Chart]:
    """Yield latency by conflict rate, workload, offered load, disk and links, where the result has several of them."""
    for size in dict.fromkeys(cell["size"] for cell in found.cells):
        for chart in _curves(found, size):
            yield replace(chart, title=chart.title + f", {size}" * bool(size))


def _curves(found: Findings, size: str) -> Iterator[Chart]:
    def having(**fixed: object) -> list[Result]:
        return [cell for cell in found.cells if cell["size"] == size and all(cell[at] == fixed[at] for at in fixed)]

    method = partial(_method, found)
    along = partial(_along, found)
    workloads = dict.fromkeys(cell["keys"] for cell in found.cells)
    settings = {cell["setting"]: cell["setting"] if len(found.networks) > 1 else cell["disk"] for cell in found.cells}
    for rate, setting in product(found.rates, settings):
        cells, at = having(offered_per_s=rate, setting=setting), method(f"{per_s(rate)}/s", settings[setting])
        plain = sorted((cell for cell in cells if cell["zipf"] is None), key=itemgetter("conflict"))
        skewed = sorted((cell for cell in cells if cell["zipf"] is not None), key=itemgetter("keys"))
        frame = Chart("conflict rate", at, "% of the commands on one key", "ms", ())
        yield from along(frame, plain, lambda cell: 100 * cell["conflict"])
        yield from along(Chart("workload", at, "workload", "ms", (), "bars"), skewed, itemgetter("keys"))
    for keys, setting in product(workloads, settings):
        frame = Chart("offered load", method(keys, settings[setting]), "commands/s at all sites", "ms", ())
        frame = replace(frame, is_logarithmic=found.rates[-1] >= _LOGARITHMIC_FROM * found.rates[0])
        cells = _until_saturated(having(keys=keys, setting=setting))
        yield from along(frame, cells, itemgetter("offered_per_s"), hidden=flaws)
    for keys, rate in product(workloads, found.rates):
        varied = "links" if len(found.networks) > 1 else "disk"
        frame = Chart(varied, method(keys, f"{per_s(rate)}/s"), varied, "ms", (), "bars")
        cells = having(keys=keys, offered_per_s=rate)
        yield from along(frame, cells, lambda cell: textwrap.fill(settings[cell["setting"]], 14))


def _until_saturated(cells: list[Result]) -> list[Result]:
    """Return the cells of each system up to its lowest rate that saturated the machine. Later ones show only noise."""
    ended: set[str] = set()
    kept = []
    for cell in sorted(cells, key=itemgetter("offered_per_s")):
        if cell["shown"] not in ended:
            kept.append(cell)
        if saturation(cell):
            ended.add(cell["shown"])
    return kept


def _along(
    found: Findings,
    frame: Chart,
    cells: list[Result],
    x: Callable[[Result], Any],
    hidden: Callable[[Result], list[str]] = doubts,
) -> Iterator[Chart]:
    for kind, name in product(("writes", "reads"), FIGURES):
        having = [cell for cell in cells if kind in cell["kinds"]]
        series = []
        for shown in dict.fromkeys(cell["shown"] for cell in having):
            own = [cell for cell in having if cell["shown"] == shown]
            points = [(x(cell), in_ms(cell["kinds"][kind][name])) for cell in own]
            ends_us = [ends(cell["kinds"][kind], name) for cell in own]
            intervals = [None if us is None else (us[0] / 1000, us[1] / 1000) for us in ends_us]
            hollow = [bool(saturation(cell)) and not hidden(cell) for cell in own]
            left_out = [bool(hidden(cell)) for cell in own]
            series.append(Series(shown, points, intervals, left_out, hollow, label=_label(found, own[0])))
        if len({point[0] for each in series for point in each.shown()}) > 1:
            yield replace(frame, title=f"{name} of {kind} by {frame.title}", series=series)


def metrics(result: Result) -> Iterator[tuple[Key, float]]:
    """Yield the milliseconds at every site and of all sites together, and those of reads and writes in a mix.

    A cell with `doubts` has none: a site that gets no answer at all would lower the percentiles.
    """
    for cell in filterfalse(doubts, Findings(result).cells):
        where = {site: figures["execute_us"] for site, figures in cell["sites"].items()} | {"all": cell["pooled_us"]}
        if len(cell["kinds"]) > 1:
            where |= {f"all, {kind}": latency for kind, latency in cell["kinds"].items()}
        for (site, us), name in product(where.items(), FIGURES):
            if us[name] is not None:
                yield Key(cell["workload"] + cell["variant"], cell["label"], site, f"{name}, ms"), us[name] / 1000
