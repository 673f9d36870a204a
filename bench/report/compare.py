"""The section of a report about latency."""

from __future__ import annotations

import html
from collections.abc import Iterator, Sequence
from operator import itemgetter
from typing import Any, Final

from epaxos.bench.harness.comparison import SHARES
from epaxos.bench.harness.places import in_words
from epaxos.bench.report.page import figure, in_ms, legend, scrolled, table
from epaxos.bench.report.plain import Key, Result
from epaxos.bench.report.svg import COLOURS, Group, Line, bar_chart, line_chart, site_map
from epaxos.terminal.tables import count, ms, percent, ratio

_BARS: Final = "Median execution at each site, beside the physical optimum (the line across)"


def section(result: Result) -> Iterator[str]:
    """Yield a table of all cells, charts for each workload, and a map of the sites."""
    load = result["load"]
    yield f"<p>{html.escape(_headline(result))}</p>"
    yield (
        f'<p class="dim">{len(result["sites"])} sites, {load["clients"]} open-loop clients at each,'
        f" {load['rate_per_s']:g} commands/s a client, {load['seconds']:g} s a cell, seed {load['seed']};"
        f" {html.escape(in_words(result['backend']))}.</p>"
    )
    yield "<h2>Every cell</h2>"
    yield _cells_table(result)
    colours = _colours(result)
    for workload in _workloads(result):
        yield from _of_workload(result, workload, colours)
    plain = _conflicts(result)
    if len(plain) > 1:
        yield "<h2>As conflicts grow</h2>"
        yield legend(colours)
        yield '<div class="many">'
        for name in ("p50", "p99"):
            yield figure(_over_conflicts(result, name, colours), f"{name} of all sites together")
        yield "</div>"
    yield "<h2>The sites</h2>"
    yield "<p>Distances show the round trips, as exactly as a plane allows. A line joins each site to its nearest.</p>"
    picture = site_map(result["sites"], result["rtt_us"], title="The sites by their round trips")
    yield f'<div class="map">{picture}</div>'


def _headline(result: Result) -> str:
    """Return the main result in a sentence."""
    workload = _workloads(result)[0]
    cells = sorted((cell for cell in _at(result, workload) if cell["mean_p50_us"]), key=itemgetter("mean_p50_us"))
    free, led = (next((cell for cell in cells if bool(cell["leader"]) == has), None) for has in (False, True))
    if free is None or led is None:
        return f"Execution latency ({_with_words(result, workload)}) beside the physical optimum."
    free_us, led_us = free["mean_p50_us"], led["mean_p50_us"]
    return (
        f"With {_with_words(result, workload)} a client waits {ms(free_us)} ms with {free['protocol']} and"
        f" {ms(led_us)} ms with {led['protocol']} under its best leader ({led['leader']}), {ratio(led_us / free_us)}"
        " times as long: the mean over the sites of the median execution."
    )


def _cells_table(result: Result) -> str:
    head = ["keys", "protocol", "bound", "p50", *list(SHARES)[1:], "fast path", "SCC", "syncs", "bytes", "busy"]
    rows = [
        [
            cell["workload"],
            cell["label"],
            ms(cell["mean_bound_us"]),
            ms(cell["mean_p50_us"]),
            *(ms(cell["pooled_us"][name]) for name in list(SHARES)[1:]),
            percent(cell["mean_fast_share"]),
            "/".join(count(cell["groups"][name]) for name in ("p50", "max")),
            ratio(cell["syncs_a_command"]),
            count(cell["bytes_a_command"]),
            percent(cell.get("busy_share")),
        ]
        for cell in result["cells"]
    ]
    return table(head, rows) + (
        '<p class="dim">Execution in milliseconds, from the intended send time to the reply. Bound (computed) and p50'
        " are means over the sites, the other percentiles are over all sites. –: too few samples, or"
        " not measured. SCC: the number of batches that execute together, p50/max. Syncs, and bytes between"
        " replicas, are for each command, over all replicas. Busy: the CPUs of the machine. Near 100 % the"
        " latencies contain the wait for a CPU.</p>"
    )


def _of_workload(result: Result, workload: str, colours: dict[str, int]) -> Iterator[str]:
    cells = _at(result, workload)
    words = _with_words(result, workload)
    yield f"<h2>{html.escape(words[:1].upper() + words[1:])}</h2>"
    yield legend(colours)
    groups = [
        Group(
            site,
            [(colours[cell["label"]], in_ms(cell["sites"][site]["execute_us"]["p50"])) for cell in cells],
            cells[0]["sites"][site]["optimum_us"] / 1000,
        )
        for site in result["sites"]
    ]
    chart = bar_chart(groups, title=f"Median execution, {words}", y="ms")
    yield figure(scrolled(chart), _BARS)
    yield '<div class="many">'
    for site in result["sites"]:
        lines = [_cdf(cell["label"], colours[cell["label"]], cell["sites"][site]["cdf_us"]) for cell in cells]
        chart = line_chart(lines, title=f"Execution at {site}", x="ms", y="share of commands", width=300, height=190)
        yield figure(chart, f"{site}: share of commands by the longest time")
    yield "</div>"


def _cdf(label: str, colour: int, steps_us: Sequence[int]) -> Line:
    last = max(1, len(steps_us) - 1)
    return Line(label, colour, [(us / 1000, at / last) for at, us in enumerate(steps_us)])


def _over_conflicts(result: Result, name: str, colours: dict[str, int]) -> str:
    lines = []
    for label, colour in colours.items():
        cells = [
            cell
            for cell in result["cells"]
            if cell["label"] == label and cell["zipf"] is None and cell["pooled_us"][name] is not None
        ]
        points = [(100 * cell["conflict"], cell["pooled_us"][name] / 1000) for cell in cells]
        if points:
            lines.append(Line(label, colour, points))
    return line_chart(lines, title=f"{name} as conflicts grow", x="% conflicts", y="ms", width=420, height=240)


def _conflicts(result: Result) -> list[float]:
    return sorted({cell["conflict"] for cell in result["cells"] if cell["zipf"] is None})


def _workloads(result: Result) -> list[str]:
    return list(dict.fromkeys(cell["workload"] for cell in result["cells"]))


def _with_words(result: Result, workload: str) -> str:
    """Return the distribution of the keys, for a sentence."""
    cell = _at(result, workload)[0]
    if cell["zipf"] is None:
        return f"{100 * cell['conflict']:g} % conflicts"
    return f"keys by Zipf {cell['zipf']:g} of {result['load']['zipf_keys']}"


def _at(result: Result, workload: str) -> list[dict[str, Any]]:
    return [cell for cell in result["cells"] if cell["workload"] == workload]


def _colours(result: Result) -> dict[str, int]:
    labels = list(dict.fromkeys(cell["label"] for cell in result["cells"]))
    return {label: at % COLOURS for at, label in enumerate(labels)}


def metrics(result: Result) -> Iterator[tuple[Key, float]]:
    """Yield the milliseconds of execution at every site, and of all sites together."""
    for cell in result["cells"]:
        where = {site: figures["execute_us"] for site, figures in cell["sites"].items()} | {"all": cell["pooled_us"]}
        for site, execute_us in where.items():
            for name in ("p50", "p99"):
                if execute_us[name] is not None:
                    yield Key(cell["workload"], cell["label"], site, f"{name}, ms"), execute_us[name] / 1000
