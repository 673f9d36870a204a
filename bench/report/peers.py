"""The section of a report about other systems."""

import html
from collections.abc import Iterator
from typing import Any, Final

from epaxos.bench.report.charts import Chart, Series
from epaxos.bench.report.page import table
from epaxos.bench.report.plain import Key, Result
from epaxos.runtime.terminal.columns import ABSENT

HEAD: Final = ("commands/s", "p50, ms", "p99, ms", "CPU µs a command", "syncs a command", "load µs a command", "errors")

NOTES: Final = (
    "CPU: all replicas together, for one command. Load: the load generator, for one command. For an embedded library it"
    " runs inside the replicas and is part of their CPU time.",
    "Syncs: all disks together, as epaxos and etcd count them. Redis and PySyncObj have no such counter.",
    "Durable when answered: epaxos, etcd, Redis. PySyncObj writes its journal and does not sync it.",
)


def section(result: Result) -> Iterator[str | Chart]:
    """Yield a table of all figures and a chart of the rates."""
    options, rows = result["options"], in_order(result)
    systems = dict.fromkeys(row["system"].partition(",")[0] for row in rows)
    yield f"<h2>Throughput on one machine: {html.escape(', '.join(systems))}</h2>"
    yield (
        f'<p class="dim">Real. Everything on one machine, whose CPUs the larger loads saturate;'
        f" closed loop, {options['seconds']:g} s a load; medians of"
        f" {options['runs']:d} runs, the systems in turn.</p>"
    )
    for load in dict.fromkeys(row["load"] for row in rows):
        there = [row for row in rows if row["load"] == load]
        bars = [
            Series(name, [(str(row["replicas"]), row["median"]["per_s"]) for row in there if row["system"] == name])
            for name in dict.fromkeys(row["system"] for row in there)
        ]
        if len(there) > 1:
            yield Chart(load, "Real, on the loopback", "replicas", "commands/s", bars, style="bars")
    yield table(
        ["load", "replicas", "system", *HEAD],
        [[row["load"], str(row["replicas"]), row["system"], *figures(row)] for row in rows],
        3,
    )
    for line in (*NOTES, *(f"Not measured: {system} ({how})." for system, how in result["missing"].items())):
        yield f'<p class="dim">{html.escape(line)}</p>'


def figures(row: dict[str, Any]) -> list[str]:
    """Return the medians of a row of the JSON as cells of a table."""
    values = row["median"]
    return [
        f"{values['per_s']:,.0f}",
        *(ABSENT if values[name] is None else f"{values[name] / 1000:.2f}" for name in ("p50", "p99")),
        ABSENT if values["cpu_us"] is None else f"{values['cpu_us']:,.1f}",
        ABSENT if values["syncs"] is None else f"{values['syncs']:.3f}",
        ABSENT if values["load_us"] is None else f"{values['load_us']:.1f}",
        str(sum(row["errors"].values())),
    ]


def in_order(result: Result) -> list[dict[str, Any]]:
    """Return the rows by load, then by replicas."""
    loads = [load["title"] for load in result["options"]["loads"]]
    return sorted(result["rows"], key=lambda row: (loads.index(row["load"]), row["replicas"]))


def metrics(result: Result) -> Iterator[tuple[Key, float]]:
    """Yield the medians of every system."""
    for row in result["rows"]:
        for name, value in row["median"].items():
            if value is not None:
                yield Key(row["load"], row["system"], f"{row['replicas']} replicas", name), value
