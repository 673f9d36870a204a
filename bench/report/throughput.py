"""The section of a report about throughput."""

from collections.abc import Iterator

from epaxos.bench.report.charts import Chart, Series
from epaxos.bench.report.page import in_ms, table
from epaxos.bench.report.plain import Key, Result
from epaxos.runtime.terminal.columns import count, ms, percent


def section(result: Result) -> Iterator[str | Chart]:
    """Yield the rate and the latencies for each number of clients."""
    options, curves = result["options"], result["curves"]
    yield "<h2>Throughput on loopback</h2>"
    yield (
        f'<p class="dim">{options["replicas"]:d} durable replicas and the load on one machine without any distance'
        f" between them; closed loop, {options['seconds']:g} s a step, {percent(options['conflict'])} conflicts. The"
        " load takes its share of the same CPUs, and many clients saturate them.</p>"
    )
    for name in ("p50", "p99"):
        lines = [
            Series(curve["protocol"], [(step["per_s"], in_ms(step["took_us"][name])) for step in curve["steps"]])
            for curve in curves
        ]
        yield Chart(f"{name} by throughput", "Real, on the loopback", "commands/s", "ms", lines)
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
