"""The tables of verdicts on the results page: the figures at which EPaxos wins against Raft, ties and loses."""

from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

from docs.figures.faults import RAFTS, ROLES, WAITS, worst_waits
from docs.figures.parts import PARTS
from docs.figures.tables import P99_MAX_US, WORDS, capacities, whole_ms
from epaxos.bench.report.conclusions import (
    Estimate,
    Findings,
    Table,
    Verdict,
    compare,
    estimate,
    failures,
    flaws,
    verdict,
)
from epaxos.bench.report.failover import label, longest
from epaxos.bench.report.plain import Result

_COLUMNS: Final[dict[str, set[Verdict]]] = {
    "EPaxos wins at": {"faster"},
    "tie, or not significant": {"tie", "undecided"},
    "loses at": {"slower"},
}
_FAULTS: Final = {"death": "dies", "freeze": "freezes", "slow-disk": "has a slow disk"}
_SECTIONS: Final = {
    **dict.fromkeys(("latency", "protocols", "leaders"), "five-protocols-and-etcd"),
    **dict.fromkeys(("local", "leases"), "local-reads"),
    **dict.fromkeys(("load", "slow"), "offered-load"),
    **dict.fromkeys(("ordered", "unordered"), "a-shared-client"),
    **dict.fromkeys(("links", "loss", "burst"), "lossy-networks"),
    "conflicts": "conflicts",
    "ycsb": "latency",
    "disks": "cloud-disks",
    "thirteen": "thirteen-sites",
}
"""The comparisons with Raft -> their section of the page."""
LOSSY: Final = {
    "1 % loss, few conflicts": "2 % conflicts, loss=1%",
    "1 % loss, one key": "100 % conflicts, loss=1%",
    "Jitter, one key": "100 % conflicts, jitter=20ms",
    "A cut link of the leader": "2 % conflicts, CA-VA cut",
}
_LOSS: Final = ", loss=1%"
_FIRST: Final = (
    "Writes in five regions",
    "Reads in five regions",
    "All writes on one key",
    "The highest load on dedicated hosts, modelled",
    "The leader dies",
    "One key, seven regions",
    "1 % loss, one key, real TCP",
    "The leader has a slow disk",
)
"""The situations with which the page opens: the usual ones, and those that are hardest for EPaxos."""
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
    situations = [(title, section, list(findings)) for title, section, findings in _situations(results)]
    shown = {each for _, _, found in situations for each in found}
    rows = []
    for title, section, found in [*situations, *_further_losses(results, shown)]:
        cells = [", ".join(each.text() for each in found if each.verdict in column) for column in _COLUMNS.values()]
        rows.append([f"[{title}](#{section})", *cells])
    return Table(["situation", *_COLUMNS], rows, 1 + len(_COLUMNS))


def tables(results: Mapping[str, Result]) -> tuple[Table, Table]:
    """Return the rows of `table` with which the page opens, and all others."""
    whole = table(results)
    first = [row for title in _FIRST for row in whole.rows if row[0].startswith(f"[{title}]")]
    return whole._replace(rows=first), whole._replace(rows=[row for row in whole.rows if row not in first])


def _situations(results: Mapping[str, Result]) -> Iterator[tuple[str, str, Iterator[Finding]]]:
    """Yield the title of each row, the section with its measurement, and its findings."""
    yield "Writes in five regions", "five-protocols-and-etcd", _duel(results["latency"], "writes")
    yield "Reads in five regions", "five-protocols-and-etcd", _duel(results["latency"], "reads")
    yield "Writes at the leader's site", "five-protocols-and-etcd", _at_the_leader(results["leaders"])
    yield _worst_site(results)
    yield "Tasks that share a default client", "a-shared-client", _duel(results["ordered"], "writes")
    yield "An embedded machine, with checkpoints", "checkpoints", _embedded(results["checkpoints"])
    yield "All writes on one key", "conflicts", _duel(results["conflicts"], "writes")
    yield "One key, three regions", "hot-keys", _hot(results["hot"], "gryff5:3", "hot")
    yield "One key, seven regions", "hot-keys", _hot(results["hot"], "gcp13:7", "hot")
    yield "The highest load on dedicated hosts, modelled", "offered-load", _duel(results["slow"], "writes")
    yield "The highest load on shared cores", "offered-load", _saturated(results["load"])
    yield "Thirteen voters", "thirteen-sites", _duel(results["thirteen"], "writes")
    yield "Local reads", "local-reads", _local_reads(results["local"], results["leases"])
    yield "Writes of locally read keys", "local-reads", _duel(results["local"], "writes")
    yield "Disks that stall, with conflicts", "cloud-disks", _duel(results["disks"], "writes")
    for title, load in LOSSY.items():
        yield title, "lossy-networks", _duel(results["links"], "writes", load)
        if "loss" in results and load.endswith(_LOSS):
            yield f"{title}, real TCP", "lossy-networks", _duel(results["loss"], "writes", load.removesuffix(_LOSS))
    yield "A burst on narrow links", "lossy-networks", _duel(results["burst"], "writes")
    for load, fault in _FAULTS.items():
        for role, site in ROLES.items():
            found = list(_longest_waits(results["faults"], load, role))
            if load != "freeze" or any(each.verdict == "slower" for each in found):  # otherwise it repeats a death
                yield f"{site.capitalize()} {fault}", "faults", iter(found)
    for outage, site in enumerate(("A follower", "The leader")):
        yield f"{site} is killed, real", "faults", _killed(results["failover"], outage)
    yield "Writes on one host", "throughput", _throughput(results["peers"])


def _duels(results: Mapping[str, Result]) -> Iterator[tuple[str, str, str, Result, Result]]:
    """Yield (part, load, kind, the cell of EPaxos, that of Raft) of every comparison. `classic` is not among them."""
    for part in (part for part in _SECTIONS if part in results):
        yield from ((part, *duel) for duel in Findings(results[part]).duels() if duel[2]["protocol"] == "epaxos")


def _further_losses(results: Mapping[str, Result], shown: set[Finding]) -> Iterator[tuple[str, str, list[Finding]]]:
    """Yield a row for each load that Raft wins in a figure which is not yet `shown`. So no loss depends on a choice."""
    for part, load, kind, _, _ in _duels(results):
        found = list(_duel(results[part], kind, load))
        if any(each.verdict == "slower" and each not in shown for each in found):
            time = "real" if PARTS[part].is_real else "virtual"
            yield f"In {time} time: {kind}, {load}", _SECTIONS[part], found


def _duel(result: Result, kind: str, load: str = "") -> Iterator[Finding]:
    """Yield the findings under one load of a comparison, by default under the last, which is its hardest."""
    duels = (duel for duel in Findings(result).duels() if duel[2]["protocol"] == "epaxos")
    *_, (ours, raft) = (pair for under, each, *pair in duels if each == kind and load in ("", under))
    if failures(ours) or failures(raft):
        mine, theirs = (max(1, each["kinds"][kind]["count"]) for each in (ours, raft))
        yield of_runs("commands answered", [1 / mine], [1 / theirs])
        return
    for name, figure in WORDS.items():
        yield Finding(figure, ours["kinds"][kind][name], raft["kinds"][kind][name], verdict(ours, raft, kind, name))


def _at_the_leader(result: Result) -> Iterator[Finding]:
    _, kind, ours, raft = next(Findings(result).duels())
    yield of_runs("median", *([each["kinds"][kind]["sites"][raft["leader"]]] for each in (ours, raft)))


def _embedded(result: Result) -> Iterator[Finding]:
    tails = [result["protocols"][protocol] for protocol in ("epaxos", "raft")]
    yield of_runs("median", *([tail["took_us"][0]] for tail in tails))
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


def _saturated(result: Result) -> Iterator[Finding]:
    """Yield the highest load within a p99, and the figures at the highest rate that was really offered.

    `verdict` refuses those figures if the CPUs were full, since they then show a backlog.
    """
    per_s = capacities(result)
    if per_s["epaxos"] and per_s["raft"]:
        loads = f"{per_s['epaxos']:,.0f}/s against {per_s['raft']:,.0f}/s within a p99 of {whole_ms(P99_MAX_US)} ms"
        yield of_runs(loads, [1 / per_s["epaxos"]], [1 / per_s["raft"]])
    sound = [cells for _, _, *cells in Findings(result).duels() if not any(map(flaws, cells))]
    for name, figure in WORDS.items() if sound else ():
        writes = [cell["kinds"]["writes"] for cell in sound[-1]]
        if all(each[name] for each in writes):
            ours, raft = (estimate(each, name) for each in writes)
            yield Finding(figure, ours.value, raft.value, compare(ours, raft))


def _worst_site(results: Mapping[str, Result]) -> tuple[str, str, Iterator[Finding]]:
    """Return the situation of the site at which Raft leads the most, although it does not lead over all sites."""
    medians_us = [
        (us or 0, raft["kinds"][kind]["sites"][site] or 0, f"{kind} at {site} with {load}", part)
        for part, load, kind, ours, raft in _duels(results)
        if verdict(ours, raft, kind, "p50") not in ("slower", None)
        for site, us in ours["kinds"][kind]["sites"].items()
    ]
    # A local read takes less than a millisecond, and the ratio of two such times is noise.
    known = [each for each in medians_us if min(each[:2]) > 10_000]
    us, raft_us, where, part = max(known, key=lambda each: each[0] / each[1])
    found = of_runs(f"median of {us / 1000:.0f} ms against {raft_us / 1000:.0f}", [us], [raft_us])
    return f"Raft's largest lead at one site, without a lead overall: {where}", _SECTIONS[part], iter([found])


def _longest_waits(result: Result, load: str, role: str) -> Iterator[Finding]:
    runs = [run for run in result["runs"] if (run["load"], run["role"]) == (load, role)]
    for figure, metric in WAITS.items() if runs else ():
        yield of_runs(figure, *worst_waits(runs, metric))


def _killed(result: Result, outage: int) -> Iterator[Finding]:
    """Yield the longest waits after a real `kill -9`. Raft has the better of its two timeouts."""
    for figure, kind in {"hot key": "shared", "other keys": "other"}.items():
        waits_us: dict[str, list[int]] = {}
        for each in result["timelines"]:
            waits_us.setdefault(label(each), []).append(longest(each["gaps"][outage], kind, "wait_us") or 0)
        yield of_runs(figure, waits_us["epaxos"], min((waits_us[each] for each in RAFTS), key=median))


def _throughput(result: Result) -> Iterator[Finding]:
    """Yield the loads of `_LOADS`, and any other that Raft wins."""
    times = {(row["load"], row["system"]): [1 / run["per_s"] for run in row["runs"]] for row in result["rows"]}
    for load in (load for load, system in times if system == "raft"):
        found = of_runs(_LOADS.get(load, load), times[load, "epaxos"], times[load, "raft"])
        if load in _LOADS or found.verdict == "slower":
            yield found


def of_runs(figure: str, ours: Sequence[float], raft: Sequence[float]) -> Finding:
    """Compare the medians of repeated runs, each with the range of its runs."""
    mine, theirs = (Estimate(median(runs), min(runs), max(runs)) for runs in (ours, raft))
    return Finding(figure, mine.value, theirs.value, compare(mine, theirs))
