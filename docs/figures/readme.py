"""The figures of the README: a few of the results page, each with its load."""

from __future__ import annotations

import re
from collections.abc import Mapping
from statistics import median
from typing import Final

from docs.figures.tables import Pieces, name_of, whole_ms
from epaxos.bench.harness import etcd
from epaxos.bench.report.faults import WAITS, waits_by_victim
from epaxos.bench.report.findings import Findings, Table, doubts
from epaxos.bench.report.plain import Result
from epaxos.terminal.tables import ABSENT, ms

_SYSTEMS: Final = ("epaxos", "raft", etcd.NAME)
_BACKENDS: Final = {"netem": "`tc netem`", "tun": "the router in user space", "none": "delays inside the replicas"}


def result(latency: Result) -> Pieces:
    """Yield the one result of the first screen: at a load so light that the machine does not bend it."""
    found = Findings(latency)
    ours, raft, theirs = _latencies(found, "writes", "p50")
    yield (
        f"In five emulated regions at {found.rates[0]:.0f} commands/s, **the median write takes {ours} ms, against"
        f" {raft} ms under Raft and {theirs} ms in etcd**."
    )


def headline(results: Mapping[str, Result], hardware: str) -> Pieces:
    """Yield where the figures come from, and one table of five regions."""
    latency = Findings(results["latency"])
    hardware = re.sub(r" \(built [^)]*\)", "", hardware)  # the results page names the build of Python
    yield (
        f"Real processes on {hardware}, linked by {_BACKENDS[results['latency']['backend']]}. The leader is at its best"
        f" site. Medians are averaged over the regions. The load is {latency.rates[0]:.0f} commands/s:"
        f" {latency.cells[0]['about']}."
    )
    rows = [[f"a {kind}, median / p99", *_latencies(latency, f"{kind}s", "p50", "p99")] for kind in ("write", "read")]
    yield Table(["five regions, ms", *map(name_of, _SYSTEMS)], rows, 1)


def death(faults: Result) -> Pieces:
    """Yield the longest waits on a hot key after a site has died, by the role of that site."""
    options = faults["options"]

    def wait(system: str, *roles: str) -> str:
        runs = [run for run in faults["runs"] if run["load"] == "death" and run["role"] in roles]
        return whole_ms(max(map(median, waits_by_victim(runs, system, WAITS["hot key"]))))

    leader, member, outsider = "leader, member", "follower, member", "follower, outsider"
    yield (
        f"When a site dies, the longest wait on a hot key is {wait('epaxos', outsider)} ms, or"
        f" {wait('epaxos', leader, member)} ms if that site is in [the fixed quorum](docs/explanation/hot-keys.md)."
        f" Under Raft it is {wait('raft', member, outsider)} ms for a dead follower, and {wait('raft', leader)} ms for"
        f" a dead leader, or {wait('raft-tuned', leader)} ms with the shortest election timeout. These are medians of"
        f" {options['seeds']} simulated runs at {options['rate_per_s']:g} commands/s a site;"
        " [the worst runs](docs/reference/results.md#faults) take longer."
    )


def _latencies(found: Findings, kind: str, *figures: str) -> list[str]:
    """Return these percentiles of each system."""
    texts = {
        cell["protocol"]: "saturated"
        if doubts(cell)
        else " / ".join(_ms(cell["kinds"][kind][each]) for each in figures)
        for cell in found.cells
    }
    return [texts.get(system, ABSENT) for system in _SYSTEMS]


def _ms(us: float | None) -> str:
    return ms(us) if us is not None and us < 10_000 else whole_ms(us)
