"""The section of a report about throughput."""

from __future__ import annotations

from collections.abc import Iterator

from epaxos.bench.report.page import figure, in_ms, legend, table
from epaxos.bench.report.plain import Key, Result
from epaxos.bench.report.svg import Line, line_chart
from epaxos.terminal.tables import count, ms, percent


def section(result: Result) -> Iterator[str]:
    """Yield the rate and the latencies for each number of clients."""
    options, curves = result["options"], result["curves"]
    colours = {curve["protocol"]: at for at, curve in enumerate(curves)}
    yield "<h2>Throughput on loopback</h2>"
    yield (
        f'<p class="dim">{options["replicas"]} durable replicas and the load on one machine without any distance'
        f" between them; closed loop, {options['seconds']:g} s a step, {percent(options['conflict'])} conflicts. The"
        " load takes its share of the same CPUs.</p>"
    )
    yield legend(colours)
    yield '<div class="many">'
    for name in ("p50", "p99"):
        lines = []
        for curve in curves:
            points = [
                (step["per_s"] / 1000, in_ms(step["took_us"][name]))
                for step in curve["steps"]
                if step["took_us"][name] is not None
            ]
            known = [(x, y) for x, y in points if y is not None]
            lines.append(Line(curve["protocol"], colours[curve["protocol"]], known))
        chart = line_chart(
            lines, title=f"{name} against throughput", x="thousand commands/s", y="ms", width=420, height=260, dots=True
        )
        yield figure(chart, f"{name} of the latency against commands a second, with a dot for each number of clients")
    yield "</div>"
    rows = [
        [
            str(step["clients"]),
            curve["protocol"],
            f"{step['per_s']:,.0f}",
            *(ms(step["took_us"][name]) for name in ("p50", "p90", "p99")),
            count(step["cpu_us"]),
            str(sum(step["errors"].values())),
        ]
        for curve in curves
        for step in curve["steps"]
    ]
    yield table(["clients", "protocol", "commands/s", "p50, ms", "p90", "p99", "CPU µs a command", "errors"], rows)
    yield '<p class="dim">CPU time: all replicas together, without the load.</p>'


def metrics(result: Result) -> Iterator[tuple[Key, float]]:
    """Yield commands a second, milliseconds and CPU time."""
    for curve in result["curves"]:
        for step in curve["steps"]:
            found = {"commands/s": step["per_s"], "CPU us a command": step["cpu_us"]}
            for name in ("p50", "p99"):
                us = step["took_us"][name]
                found[f"{name}, ms"] = None if us is None else us / 1000
            for name, value in found.items():
                if value is not None:
                    yield Key(f"{step['clients']} clients", curve["protocol"], "all", name), value
