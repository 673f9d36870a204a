"""The section of a report about other systems."""

from __future__ import annotations

import html
from collections.abc import Iterator
from typing import Any

from epaxos.bench.experiments.peers import HEAD, NOTES, figures, in_order
from epaxos.bench.report.page import figure, legend, scrolled, table
from epaxos.bench.report.svg import COLOURS, Group, bar_chart


def section(result: dict[str, Any]) -> Iterator[str]:
    """Yield a table of all figures and a chart of the rates."""
    options, rows = result["options"], in_order(result)
    colours = {system: at % COLOURS for at, system in enumerate(dict.fromkeys(row["system"] for row in rows))}
    yield "<h2>Beside other systems</h2>"
    yield (
        f'<p class="dim">Everything on one machine; closed loop, {options["seconds"]:g} s a load; medians of'
        f" {options['runs']} runs, the systems in turn.</p>"
    )
    yield legend(colours)
    yield '<div class="many">'
    for load in dict.fromkeys(row["load"] for row in rows):
        there = [row for row in rows if row["load"] == load]
        groups = [
            Group(
                f"{replicas} replica{'s' if replicas > 1 else ''}",
                [(colours[row["system"]], row["median"]["per_s"]) for row in there if row["replicas"] == replicas],
            )
            for replicas in dict.fromkeys(row["replicas"] for row in there)
        ]
        yield figure(scrolled(bar_chart(groups, title=f"Rate, {load}", y="commands/s")), f"Commands a second: {load}")
    yield "</div>"
    yield table(
        ["load", "replicas", "system", *HEAD],
        [[row["load"], str(row["replicas"]), row["system"], *figures(row)] for row in rows],
    )
    for line in (*NOTES, *(f"Not measured: {system} ({how})." for system, how in result["missing"].items())):
        yield f'<p class="dim">{html.escape(line)}</p>'
