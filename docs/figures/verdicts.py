"""The first table of the results page: the figures at which EPaxos wins against Raft, ties and loses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

from epaxos.bench.report.faults import WAITS, waits_by_victim
from epaxos.bench.report.findings import Estimate, Findings, Table, Verdict, compare, failures, verdict
from epaxos.bench.report.plain import Result

_COLUMNS: Final[dict[Verdict, str]] = {
    "faster": "EPaxos wins at",
    "tie": "ties at",
    "undecided": "is undecided at",
    "slower": "loses at",
}
_FIGURES: Final = {"p50": "median", "p99": "p99"}
_FAULTS: Final = {"death": "dies", "slow-disk": "has a slow disk"}
_ROLES: Final = {
    "leader, member": "The leader's site",
    "follower, member": "A follower in the fixed quorum",
    "follower, outsider": "A follower outside the fixed quorum",
}
LOSSY: Final = {
    "1 % loss, few conflicts": "2 % conflicts, loss=1%",
    "1 % loss, one key": "100 % conflicts, loss=1%",
    "Jitter, one key": "100 % conflicts, jitter=20ms",
    "A cut link of the leader": "2 % conflicts, CA-VA cut",
}
_RAFTS: Final = ("raft", "raft-tuned")
_LOADS: Final = {
    "one command": "one writer",
    "256 clients, one command each": "256 writers",
    "3 000 in flight": "pipelined",
    "3 000 in flight, 2 % on one key": "pipelined with conflicts",
}


class Finding(NamedTuple):
    """One figure of both protocols. The lower one is better."""

    figure: str
    ours: float
    raft: float
    verdict: Verdict | None

    def text(self) -> str:
        """Return the figure, with the factor by which the winner leads."""
        low, high = sorted((self.ours, self.raft))
        side = (" faster" if self.ours < self.raft else " slower") * (self.verdict == "undecided")
        return self.figure if self.verdict == "tie" else f"{self.figure} ({high / low:.2f}×{side})"


def table(results: Mapping[str, Result]) -> Table:
    """Return a row for each situation, with each figure in the column of its verdict."""
    rows = []
    for title, section, findings in _situations(results):
        found = list(findings)
        cells = [", ".join(each.text() for each in found if each.verdict == column) for column in _COLUMNS]
        rows.append([f"[{title}](#{section})", *cells])
    return Table(["situation", *_COLUMNS.values()], rows, 1 + len(_COLUMNS))


def _situations(results: Mapping[str, Result]) -> Iterator[tuple[str, str, Iterator[Finding]]]:
    """Yield the title of each row, the section with its measurement, and its findings."""
    yield "Writes in five regions", "five-protocols-and-etcd", _duel(results["latency"], "writes")
    yield "Reads in five regions", "five-protocols-and-etcd", _duel(results["latency"], "reads")
    yield "Writes at the leader's site", "five-protocols-and-etcd", _at_the_leader(results["leaders"])
    yield "An embedded machine, with checkpoints", "checkpoints", _embedded(results["checkpoints"])
    yield "All writes on one key", "conflicts", _duel(results["conflicts"], "writes")
    yield "One key, three regions", "hot-keys", _hot(results["hot"], "gryff5:3", "hot")
    yield "One key, seven regions", "hot-keys", _hot(results["hot"], "gcp13:7", "hot")
    yield "Thirteen voters", "thirteen-sites", _duel(results["thirteen"], "writes")
    yield "Local reads", "local-reads", _local_reads(results["local"], results["leases"])
    yield "Writes of locally read keys", "local-reads", _duel(results["local"], "writes")
    yield "Disks that stall, with conflicts", "cloud-disks", _duel(results["disks"], "writes")
    for title, load in LOSSY.items():
        yield title, "lossy-networks", _duel(results["links"], "writes", load)
    yield "A burst on narrow links", "lossy-networks", _duel(results["burst"], "writes")
    for load, fault in _FAULTS.items():
        for role, victim in _ROLES.items():
            yield f"{victim} {fault}", "faults", _longest_waits(results["faults"], load, role)
    yield "Writes on one host", "throughput", _throughput(results["peers"])


def _duel(result: Result, kind: str, load: str = "") -> Iterator[Finding]:
    """Yield the findings under one load of a comparison, by default under the last, which is its hardest."""
    *_, (ours, raft) = (pair for under, each, *pair in Findings(result).duels() if each == kind and load in ("", under))
    if failures(ours) or failures(raft):
        mine, theirs = (max(1, each["kinds"][kind]["count"]) for each in (ours, raft))
        yield of_runs("commands answered", [1 / mine], [1 / theirs])
        return
    for name, figure in _FIGURES.items():
        yield Finding(figure, ours["kinds"][kind][name], raft["kinds"][kind][name], verdict(ours, raft, kind, name))


def _at_the_leader(result: Result) -> Iterator[Finding]:
    _, kind, ours, raft = next(Findings(result).duels())
    yield of_runs("median", *([each["kinds"][kind]["sites"][raft["leader"]]] for each in (ours, raft)))


def _embedded(result: Result) -> Iterator[Finding]:
    tails = [result["protocols"][protocol] for protocol in ("epaxos", "raft")]
    yield of_runs("median", *([tail["mean_p50_us"]] for tail in tails))
    ours, raft = (Estimate(tail["took_us"][1], *tail["p99_interval"]) for tail in tails)
    yield Finding("p99", ours.value, raft.value, compare(ours, raft))


def _local_reads(real: Result, virtual: Result) -> Iterator[Finding]:
    """Yield the median and p99.9. About 1 % of the reads wait, so chance decides whether p99 is such a read."""
    yield next(_duel(real, "reads"))
    _, _, *cells = next(Findings(virtual).duels())
    if all(tails_us := [cell["kinds"]["reads"]["p999"] for cell in cells]):  # a trial has too few reads
        yield of_runs("p99.9", *([us] for us in tails_us))


def _hot(result: Result, matrix: str, load: str) -> Iterator[Finding]:
    cell = result["cells"][matrix][load]
    for metric, figure in {"p50_us": "median", "pooled_p99_us": "p99"}.items():
        if metric in cell["epaxos"]:
            yield of_runs(figure, [cell["epaxos"][metric]], [cell["raft"][metric]])


def _longest_waits(result: Result, load: str, role: str) -> Iterator[Finding]:
    """Yield the longest waits under the worst victim of a role. Raft has the better of its two timeouts."""
    runs = [run for run in result["runs"] if (run["load"], run["role"]) == (load, role)]

    def worst(system: str, metric: str) -> list[int]:
        return max(waits_by_victim(runs, system, metric), key=median)

    for figure, metric in WAITS.items() if runs else ():
        yield of_runs(figure, worst("epaxos", metric), min((worst(each, metric) for each in _RAFTS), key=median))


def _throughput(result: Result) -> Iterator[Finding]:
    times = {(row["load"], row["system"]): [1 / run["per_s"] for run in row["runs"]] for row in result["rows"]}
    for load, figure in _LOADS.items():
        yield of_runs(figure, times[load, "epaxos"], times[load, "raft"])


def of_runs(figure: str, ours: Sequence[float], raft: Sequence[float]) -> Finding:
    """Compare the medians of repeated runs, each with the range of its runs."""
    mine, theirs = (Estimate(median(runs), min(runs), max(runs)) for runs in (ours, raft))
    return Finding(figure, mine.value, theirs.value, compare(mine, theirs))
