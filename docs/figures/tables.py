"""The tables of the results page. Each function takes a raw result, and yields a table and how it was measured."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Any, Final

from epaxos.bench.experiments.contention import LOADS
from epaxos.bench.harness import etcd
from epaxos.bench.harness.sites import VERDICT_SLACK_US, VERDICT_TOLERANCE
from epaxos.bench.report.conclusions import (
    FIGURES,
    Findings,
    Table,
    doubts,
    failures,
    flaws,
    with_interval,
)
from epaxos.bench.report.faults import median_and_worst
from epaxos.bench.report.peers import in_order
from epaxos.bench.report.plain import Result
from epaxos.runtime.terminal.columns import ABSENT, ms, percent

NAMES: Final = {"epaxos": "EPaxos", "raft": "Raft", "paxos": "Multi-Paxos", "vr": "VR", "zab": "Zab"}
"""The systems whose names are spelled otherwise in prose."""

PAPER_MS: Final = {3: "125–139", 5: "304–319"}
"""Sites -> the range of their median execution latencies at 100 % conflicts, in section 7.2 of the EPaxos paper."""
USUAL_LEADER: Final = "CA"
"""The page names this leader once, so a note names only another one."""
WORDS: Final = {"p50": "median", "mean": "mean", "p99": "p99"}
"""The figures of a latency -> their names in prose."""
P99_MAX_US: Final = 500_000
"""A system keeps up with a load while its p99 is within this. That is about twice Raft's p99 in an idle cluster."""
_DUEL_HEAD: Final = ["load", *(title for system in ("EPaxos", "Raft") for title in (f"{system}, p50", "mean", "p99"))]

Pieces = Iterator[str | Table]


def name_of(system: str) -> str:
    """Return the name of a system for a page."""
    return NAMES.get(system, system)


def whole_ms(us: float | None) -> str:
    """Return microseconds as whole milliseconds."""
    return ABSENT if us is None else f"{us / 1000:.0f}"


def _latency(cell: Result, kind: str) -> list[str]:
    if failed := failures(cell):
        return [failed, ABSENT, ABSENT]
    return ["saturated" if doubts(cell) else with_interval(cell["kinds"][kind], name) for name in WORDS]


def _offered(found: Findings) -> str:
    load = found.result["load"]
    rate = f"{found.rates[0]:.0f} commands/s in all, for " if len(found.rates) == 1 else "Each rate runs for "
    leaders = dict.fromkeys(cell["leader"] for cell in found.cells if cell["leader"])
    duration = f"{rate}{load['seeds']} × {load['seconds']:g} s."
    if [*leaders] == [USUAL_LEADER]:
        return duration
    return f"{duration} The leader is at {' or '.join(leaders)}."


def protocols(result: Result) -> Pieces:
    """Yield a row for each system under one workload."""
    found = Findings(result)
    kinds = found.cells[0]["kinds"]
    rows = [
        [name_of(cell["protocol"]), *(text for kind in kinds for text in _latency(cell, kind))] for cell in found.cells
    ]
    yield Table(["", *(f"{kind}, {name}" for kind in kinds for name in WORDS)], rows, 1)
    yield " ".join([f"{found.cells[0]['about']}; {_offered(found)}", *result["notes"]])


def duels(result: Result, loads: Collection[str] = ()) -> Pieces:
    """Yield a row for each kind of command under these workloads, or under all, with EPaxos compared with Raft."""
    found = Findings(result)
    rows = [
        [f"{load}, {kind}" if len(ours["kinds"]) > 1 else load, *_latency(ours, kind), *_latency(raft, kind)]
        for load, kind, ours, raft in found.duels()
        if load in loads or not loads
    ]
    yield Table(_DUEL_HEAD, rows, 1)
    yield _offered(found)


def waiting_reads(result: Result) -> Pieces:
    """Yield the share of the reads that a leaseholder cannot answer at once, and their tail."""
    found = Findings(result)
    rows = [
        [name_of(cell["protocol"]), percent(1 - cell["local_share"]), whole_ms(cell["kinds"]["reads"]["p999"])]
        for cell in found.cells
    ]
    yield Table(["", "reads that wait", "p99.9"], rows, 1)
    yield _offered(found)


def checkpoints(result: Result) -> Pieces:
    """Yield a row for each protocol of `bench checkpoint --embedded`."""
    rows = []
    for protocol, tail in result["protocols"].items():
        p50_us, p99_us, p999_us = tail["took_us"]
        p99 = with_interval(tail | {"p99": p99_us}, "p99")
        rows.append([name_of(protocol), str(tail["checkpoints"]), ms(p50_us), p99, ms(p999_us)])
    yield Table(["writes", "checkpoints", *FIGURES, "p99.9"], rows, 1)
    options = result["options"]
    yield f"{options['rate_per_s']:g} commands/s at each site without conflicts, for {options['seconds']:g} s."


def _joined(cell: Result, kind: str = "writes") -> str:
    return " / ".join(whole_ms(cell["kinds"][kind][name]) for name in WORDS)


def conflicts(result: Result) -> Pieces:
    """Yield a row for each share of conflicts, with both variants of EPaxos and their shares of the fast path."""
    found = Findings(result)
    rows = []
    for load, cells in found.loads.items():
        classic, ours, raft = cells
        variants = [
            text for cell in (ours, classic) for text in (_joined(cell), f"{100 * cell['mean_fast_share']:.0f} %")
        ]
        rows.append([load.removesuffix(" conflicts"), *variants, _joined(raft)])
    yield Table(["conflicts", "EPaxos, p50 / mean / p99", "fast path", "classic", "fast path", "Raft"], rows, 1)
    yield _offered(found)


def connections(ordered: Result, unordered: Result) -> tuple[Table, str]:
    """Return a row for each rate, with the writes of both protocols on both kinds of a shared connection."""
    duels = ([duel[2:] for duel in Findings(each).duels() if duel[1] == "writes"] for each in (ordered, unordered))
    rows = [
        [f"{ours['offered_per_s'] / len(ours['sites']):,.0f}", *map(_joined, (ours, free, raft, free_raft))]
        for (ours, raft), (free, free_raft) in zip(*duels, strict=True)
    ]
    head = ["commands/s a site", "EPaxos, p50 / mean / p99", "unordered", "Raft", "unordered"]
    found = Findings(ordered)
    workload = found.cells[0]["about"].partition(", values")[0]
    return Table(head, rows, 0), f"The writes under {workload}. {_offered(found)}"


def spread(result: Result) -> Pieces:
    """Yield a row for each workload, with the range of the single runs after each figure."""

    def figure(writes: dict[str, Any], name: str) -> str:
        runs_us = writes["seeds"].get(name)
        return whole_ms(writes[name]) + (f" ({whole_ms(min(runs_us))}–{whole_ms(max(runs_us))})" if runs_us else "")

    def figures(cell: Result) -> list[str]:
        return _latency(cell, "writes") if doubts(cell) else [figure(cell["kinds"]["writes"], name) for name in WORDS]

    found = Findings(result)
    rows = [[f"{load}, {ours['links']}", *figures(ours), *figures(raft)] for load, _, ours, raft in found.duels()]
    yield Table(_DUEL_HEAD, rows, 1)
    yield " ".join([_offered(found), "The range is that of the runs.", *result["notes"]])


def paper(results: Sequence[Result]) -> tuple[Table, str]:
    """Return a row for each number of sites and rate, with both variants of EPaxos and the paper's figures."""

    def by_sites(cell: Result) -> str:
        medians_us = cell["kinds"]["writes"]["sites"].values()
        return f"{whole_ms(min(medians_us))}–{whole_ms(max(medians_us))} ({whole_ms(cell['kinds']['writes']['p50'])})"

    rows = [
        [str(sites), PAPER_MS[sites], f"{cells[0]['offered_per_s'] / sites:g}", *map(by_sites, cells)]
        for each in results
        for sites in [len(each["sites"])]
        for cells in Findings(each).loads.values()
    ]
    load, systems = results[0]["load"], dict.fromkeys(f"`{cell['protocol']}`" for cell in results[0]["cells"])
    return Table(["replicas", "the paper", "commands/s a site, here", *systems], rows, 1), (
        "The lowest and the highest median of a site, and in brackets the median of all commands, for"
        f" {load['seeds']} × {load['seconds']:g} s."
    )


def agreement(real: Result, virtual: Result) -> Pieces:
    """Yield the checks of our Raft against etcd, and of real against virtual time."""
    ours, simulated = _medians(real), _medians(virtual)
    fair = [us - ours[etcd.NAME][at] <= _slack_us(ours[etcd.NAME][at]) for at, us in ours["raft"].items()]
    equal = [abs(ours[name][at] - us) <= _slack_us(us) for name in simulated for at, us in simulated[name].items()]
    yield (
        f"Two checks compare the medians of single sites, with a tolerance of {100 * VERDICT_TOLERANCE:g} % +"
        f" {whole_ms(VERDICT_SLACK_US)} ms. Our Raft is no slower than etcd in {sum(fair)} of {len(fair)} medians."
        f" Virtual time agrees with the real runs in {sum(equal)} of {len(equal)} medians."
    )


def _slack_us(us: float) -> float:
    return VERDICT_TOLERANCE * us + VERDICT_SLACK_US


def _medians(result: Result) -> dict[str, dict[tuple[str, str], int]]:
    """Return the median of each protocol, by kind of command and site."""
    return {
        cell["protocol"]: {
            (kind, site): us for kind, each in cell["kinds"].items() for site, us in each["sites"].items()
        }
        for cell in Findings(result).cells
    }


def hot_keys(result: Result) -> Pieces:
    """Yield a row for each matrix and load of `bench contention`."""
    options = result["options"]
    rows = [
        [
            *(matrix, LOADS[load].about),
            *(f"{whole_ms(each['p50_us'])} / {whole_ms(each.get('pooled_p99_us'))}" for each in systems.values()),
        ]
        for matrix, loads in result["cells"].items()
        for load, systems in loads.items()
    ]
    yield Table(["matrix", "load", *(f"{name_of(system)}, p50 / p99" for system in options["systems"])], rows, 2)
    yield (f"{options['rate_per_s']:g} commands/s at each site, for {options['seeds']} × {options['seconds']:g} s.")


def stalls(result: Result, titles: Mapping[str, str]) -> Pieces:
    """Yield the longest waits of `bench contention` on keys without conflicts. `titles` names the row of each load."""
    options = result["options"]

    def longest(load: str, system: str) -> str:
        runs = (run["metrics"] for run in result["runs"] if (run["load"], run["system"]) == (load, system))
        return median_and_worst(each["other_max_us"] for each in runs)

    rows = [[title, *(longest(load, system) for system in options["systems"])] for load, title in titles.items()]
    yield Table(["cluster", *map(name_of, options["systems"])], rows, 1)
    sites = f" The sites are {', '.join(options['sites'])}." if options.get("sites") else ""
    yield (
        f"The longest wait in ms of a command without a conflict: the median of {options['seeds']} seeds, and the"
        f" worst. Each site sends {options['rate_per_s']:g} commands/s for {options['seconds']:g} s,"
        f" {100 * LOADS[options['loads'][0]].hot_share:g} % of them on one key."
        f" Raft has its leader before the load.{sites}"
    )


def capacities(result: Result) -> dict[str, float]:
    """Return each system's highest load up to which the p99 of its writes stays within `P99_MAX_US`."""
    cells = sorted(Findings(result).cells, key=itemgetter("offered_per_s"))
    found = dict.fromkeys((cell["protocol"] for cell in cells), 0.0)
    for system in found:
        for cell in (cell for cell in cells if cell["protocol"] == system):
            if flaws(cell) or (cell["kinds"]["writes"]["p99"] or 0) > P99_MAX_US:
                break
            found[system] = cell["offered_per_s"]
    return found


def highest_loads(result: Result) -> Pieces:
    """Yield the `capacities`, each with its p99 and the next load that was tried."""
    found = Findings(result)
    p99_us = {(cell["protocol"], cell["offered_per_s"]): cell["kinds"]["writes"]["p99"] for cell in found.cells}
    rows = [
        [
            name_of(system),
            f"{per_s:,.0f}",
            whole_ms(p99_us.get((system, per_s))),
            next((f"{rate:,.0f}" for rate in found.rates if rate > per_s), ABSENT),
        ]
        for system, per_s in capacities(result).items()
    ]
    within = f"most commands/s with p99 within {whole_ms(P99_MAX_US)} ms"
    yield Table(["shared cores", within, "its p99", "next load tried"], rows, 1)


def throughput(result: Result) -> Pieces:
    """Yield a row for each load of `bench peers`, with the systems side by side."""
    systems = result["options"]["systems"]
    loads: dict[str, dict[str, list[str]]] = {}
    for row in in_order(result):
        loads.setdefault(row["load"], {})[row["system"].partition(",")[0]] = _closed_figures(row)
    head = [title for system in systems for title in (f"{name_of(system)}, commands/s", "p50 / p99", "CPU µs")]
    rows = [
        [load, *(text for system in systems for text in found.get(system, [ABSENT] * 3))]
        for load, found in loads.items()
    ]
    yield Table(["load", *head], rows, 1)
    yield _closed_note(result)


def embedded(result: Result) -> Pieces:
    """Yield a row for each way to call a library in `bench peers`, with the loads side by side."""
    paths: dict[str, list[str]] = {}
    for row in in_order(result):
        paths.setdefault(row["system"], []).extend(_closed_figures(row))
    loads = [load["title"] for load in result["options"]["loads"]]
    head = [title for load in loads for title in (f"{load}: commands/s", "p50 / p99", "CPU µs")]
    names = {"pysyncobj, embedded": "PySyncObj, callbacks"}
    rows = [[*names.get(path, path).split(", "), *figures] for path, figures in paths.items()]
    yield Table(["what is called", "through", *head], rows, 2)
    yield _closed_note(result)
    yield from (f"Not measured: {system}." for system in result["missing"])


def _closed_figures(row: dict[str, Any]) -> list[str]:
    median = row["median"]
    return [f"{median['per_s']:,.0f}", f"{ms(median['p50'])} / {ms(median['p99'])}", f"{median['cpu_us']:,.1f}"]


def _closed_note(result: Result) -> str:
    errors = sum(sum(row["errors"].values()) for row in result["rows"])
    spread = max(abs(run["per_s"] / row["median"]["per_s"] - 1) for row in result["rows"] for run in row["runs"])
    return (
        f"Closed loop, with {errors} errors. Each figure is the median of {result['options']['runs']} runs, with the"
        f" systems in turn. The rate of a single run was up to {100 * spread:.0f} % away from that median."
    )


def growth(result: Result) -> Pieces:
    """Yield the size of a replica after a long run."""
    last = result["last"]
    yield (
        f"After {last['executed']:,} commands a replica uses {last['disk_bytes'] / 1e6:.0f} MB of disk and"
        f" {last['memory_bytes'] / 1e6:.0f} MB of memory. Restarted, it serves after {result['restart_s']:.1f} s."
    )
