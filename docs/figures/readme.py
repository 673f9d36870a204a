"""The figures of the README: a few rows of the results page, all from real processes."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median
from typing import Final

from docs.figures.tables import Pieces, name_of, whole_ms
from epaxos.bench.harness import etcd
from epaxos.bench.report.findings import Findings, Table, doubts
from epaxos.bench.report.plain import Result
from epaxos.terminal.tables import ABSENT, ms

_SYSTEMS: Final = ("epaxos", "raft", etcd.NAME)


def headline(results: Mapping[str, Result], hardware: str) -> Pieces:
    """Yield one table of five regions, and one of the loopback."""
    head = list(map(name_of, _SYSTEMS))
    latency, local, failover = Findings(results["latency"]), Findings(results["local"]), results["failover"]
    yield f"**Real** processes on {hardware}, with the round trips of these regions. The leader is at CA."
    rows = [
        _latency("a write, median / p99", latency, "writes"),
        _latency("a read, median / p99", latency, "reads"),
        _latency("a local read, median / p99", local, "reads"),
        *(_death(failover, number) for number in range(len(failover["timelines"][0]["outages"]))),
    ]
    yield Table(["ms", *head], rows, 1)
    medians = {(row["load"], row["system"]): row["median"] for row in results["peers"]["rows"]}

    def rate(title: str, load: str) -> list[str]:
        return [title, *(f"{medians[load, system]['per_s']:,.0f}" for system in _SYSTEMS)]

    rows = [
        rate("writes a second, 256 clients", "256 clients, one command each"),
        rate("writes a second, pipelined", "3 000 in flight"),
        rate("linearizable reads a second, pipelined", "GET, 3 000 in flight"),
        ["a lone write, median ms", *(ms(medians["one command", system]["p50"]) for system in _SYSTEMS)],
    ]
    yield Table(["three durable replicas on the loopback", *head], rows, 1)


def _latency(title: str, found: Findings, kind: str) -> list[str]:
    texts = {
        cell["protocol"]: "saturated" if doubts(cell) else f"{_ms(each['p50'])} / {_ms(each['p99'])}"
        for cell in found.cells
        for each in [cell["kinds"][kind]]
    }
    return [title, *(texts.get(system, ABSENT) for system in _SYSTEMS)]


def _ms(us: float | None) -> str:
    return ms(us) if us is not None and us < 10_000 else whole_ms(us)


def _death(result: Result, number: int) -> list[str]:
    """Return the longest waits after one kill, as the medians of the seeds. Raft has its default timeouts."""
    seeds: dict[str, list[list[Result]]] = {}
    for each in result["timelines"]:
        if not each["is_tuned"]:
            seeds.setdefault(each["protocol"], []).append(each["gaps"][number])

    def wait(system: str, kind: str) -> str:
        return whole_ms(median(max(gap["wait_us"] for gap in gaps if gap["kind"] == kind) for gaps in seeds[system]))

    texts = [
        f"{wait(system, 'shared')} / {wait(system, 'other')}" if system in seeds else ABSENT for system in _SYSTEMS
    ]
    site = result["timelines"][0]["outages"][number]["site"]
    return [f"{site} is killed: the longest wait elsewhere, hot key / other keys", *texts]
