"""The figures of the README: a few of the results page, each with its load."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from docs.figures.tables import Pieces, name_of, whole_ms
from docs.figures.verdicts import longest_waits
from epaxos.bench.harness import etcd
from epaxos.bench.report.findings import Findings, Table, doubts, flaws
from epaxos.bench.report.plain import Result
from epaxos.terminal.tables import ABSENT, ms

_SYSTEMS: Final = ("epaxos", "raft", etcd.NAME)


def result(load: Result) -> Pieces:
    """Yield the one result of the first screen: at the highest load at which the machine does not limit etcd."""
    pairs = ([cell for cell in cells if cell["protocol"] != "raft"] for cells in Findings(load).loads.values())
    *_, (ours, theirs) = ((ours, theirs) for ours, theirs in pairs if not flaws(ours) and not doubts(theirs))
    ours_ms, theirs_ms = (whole_ms(each["kinds"]["writes"]["p50"]) for each in (ours, theirs))
    yield (
        f"In five emulated regions, at {ours['offered_per_s']:,.0f} commands/s, **the median write takes {ours_ms} ms,"
        f" against {theirs_ms} ms in etcd**."
    )


def headline(results: Mapping[str, Result], hardware: str) -> Pieces:
    """Yield one table of five regions, and one of the loopback."""
    head = list(map(name_of, _SYSTEMS))
    latency, local = Findings(results["latency"]), Findings(results["local"])
    yield (
        f"Real processes on {hardware}. The leader is at its best site, CA. Medians are averaged over the regions. The"
        f" load is {latency.rates[0]:.0f} commands/s: {latency.cells[0]['about']}."
    )
    rows = [
        ["a write, median", *_latencies(latency, "writes", "p50")],
        ["a read, median / p99", *_latencies(latency, "reads", "p50", "p99")],
        [f"a local read (YCSB B, {local.rates[0]:.0f}/s), median / p99", *_latencies(local, "reads", "p50", "p99")],
    ]
    yield Table(["five regions, ms", *head], rows, 1)
    medians = {(row["load"], row["system"]): row["median"] for row in results["peers"]["rows"]}

    def rate(title: str, load: str) -> list[str]:
        return [title, *(f"{medians[load, system]['per_s']:,.0f}" for system in _SYSTEMS)]

    rows = [
        rate("writes/s, 256 clients", "256 clients, one command each"),
        rate("writes/s, 3,000 pipelined", "3 000 in flight"),
    ]
    yield Table(["three replicas on the loopback, 16-byte values, no conflicts", *head], rows, 1)


def death(faults: Result) -> Pieces:
    """Yield the longest waits on a hot key after a site has died, by the role of that site."""
    leader, member, outsider = (
        next(each for each in longest_waits(faults, "death", role) if each.figure == "hot key")
        for role in ("leader, member", "follower, member", "follower, outsider")
    )
    yield (
        f"When a site dies, a hot key waits up to {whole_ms(outsider.ours)} ms, or"
        f" {whole_ms(max(member.ours, leader.ours))} ms if that site is in"
        " [the fixed quorum](docs/explanation/hot-keys.md)."
        f" Under Raft it waits {whole_ms(max(member.raft, outsider.raft))} ms for a dead follower, and"
        f" {whole_ms(leader.raft)} ms for a dead leader (simulated, {faults['options']['rate_per_s']:g} commands/s"
        " a site)."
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
