"""The figures of the README: a few of the results page, each with its load."""

import re
from collections.abc import Mapping
from dataclasses import replace
from operator import itemgetter
from typing import Final

from docs.figures import placements
from docs.figures.tables import WORDS, Pieces, name_of, whole_ms
from epaxos.bench.harness import etcd
from epaxos.bench.report.charts import Chart
from epaxos.bench.report.compare import by_site
from epaxos.bench.report.conclusions import Findings, Table, doubts
from epaxos.bench.report.plain import Result
from epaxos.runtime.terminal.columns import ABSENT, ms

_SYSTEMS: Final = ("epaxos", "raft", etcd.NAME)
_BACKENDS: Final = {"netem": "`tc netem`", "tun": "the router in user space", "none": "delays inside the replicas"}


def result(latency: Result, drawn: Result) -> Pieces:
    """Yield the result of the first screen, at a load so light that the machine does not bend it, and its range."""
    found = Findings(latency)
    ours, raft, theirs = _latencies(found, "writes", found.middle)
    yield (
        f"In five emulated regions at {found.rates[0]:.0f} commands/s, **the {WORDS[found.middle]} write takes"
        f" {ours} ms, against {raft} ms under Raft and {theirs} ms in etcd**. {placements.sentence(drawn)}"
    )


def headline(results: Mapping[str, Result], hardware: str) -> Pieces:
    """Yield where the figures come from, and one table of five regions."""
    latency = Findings(results["latency"])
    hardware = re.sub(r" \(built [^)]*\)", "", hardware)  # the results page names the build of Python
    yield (
        f"Real processes sharing {hardware}, linked by {_BACKENDS[results['latency']['backend']]}. The leader is at"
        f" its best site. The load is {latency.rates[0]:.0f} commands/s:"
        f" {latency.cells[0]['about']}.{_caveat(results)}"
    )
    names = [name for name in WORDS if latency.cells[0]["kinds"]["writes"][name] is not None]
    title = " / ".join(WORDS[name] for name in names)
    rows = [[f"a {kind[:-1]}, {title}", *_latencies(latency, kind, *names)] for kind in ("writes", "reads")]
    yield Table(["five regions, ms", *map(name_of, _SYSTEMS)], rows, 1)


def remeasured(results: Mapping[str, Result]) -> list[str]:
    """Return the parts that were measured on later code than the first part to be measured."""
    first = min((each["provenance"] for each in results.values()), key=itemgetter("at"))
    return [name for name, each in results.items() if each["provenance"]["commit"] != first["commit"]]


def _caveat(results: Mapping[str, Result]) -> str:
    """Return a sentence if other parts were measured on later code than the five regions."""
    later = remeasured(results)
    version = results["latency"]["provenance"]["epaxos"]
    return f" The five regions were measured on {version}." if later and "latency" not in later else ""


def chart(latency: Result) -> Chart:
    """Return the median write at each site, for the systems and the load of `headline`."""
    found = Findings(latency | {"cells": [cell for cell in latency["cells"] if cell["protocol"] in _SYSTEMS]})
    whole = by_site(found, next(iter(found.loads)))
    method = f"Real processes on shared cores and emulated links, {found.rates[0]:.0f} commands/s"
    return replace(whole, title="Median latency of a write", method=method, x="region of the client", marks=None)


def _latencies(found: Findings, kind: str, *figures: str) -> list[str]:
    """Return these figures of each system."""
    texts = {
        cell["protocol"]: "saturated"
        if doubts(cell)
        else " / ".join(_ms(cell["kinds"][kind][each]) for each in figures)
        for cell in found.cells
    }
    return [texts.get(system, ABSENT) for system in _SYSTEMS]


def _ms(us: float | None) -> str:
    return ms(us) if us is not None and us < 10_000 else whole_ms(us)
