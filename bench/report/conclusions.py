"""The findings of a comparison as sentences and tables, shared by the terminal, the report and the manual."""

import math
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple

from epaxos.bench.harness import etcd
from epaxos.bench.harness.places import in_words
from epaxos.bench.harness.tuning import ABOUT_CLASSIC
from epaxos.bench.harness.virtual import SYNC_US
from epaxos.bench.load.tally import BEYOND_MIN
from epaxos.bench.report import older
from epaxos.bench.report.plain import Result
from epaxos.protocols.registry import RAFT, title_of
from epaxos.runtime.terminal.columns import ABSENT, Column, count, ms, per_s, percent, ratio, render

BUSY_MAX: Final = 0.85
LAG_MAX_US: Final = 10_000
"""Beyond these the CPUs, or the load generator, count as saturated."""
QUEUED_MAX: Final = 0.25
"""Under `--slow`, a replica that waits for a real core for a larger share of the time does not have one of its own."""
LOOP_MAX: Final = 0.95
"""Under `--slow` each thread has a core, and a busy replica is a result. Only a main thread that never rests is not."""
LOSS: Final = 1.03
"""A smaller ratio between two latencies is a tie."""

FIGURES: Final = {"p50": "the median", "p99": "p99"}
_MIDDLES: Final = {"p50": "at the median", "mean": "on average"}
_JUDGED: Final = (*FIGURES, "mean")
"""A median hides what the far sites gain or lose, so a loss in the mean is listed too."""

Verdict = Literal["faster", "tie", "undecided", "slower"]
_VARIANTS: Final = {
    True: ("scheduled EPaxos", "`epaxos` schedules the batches on hot keys, which the published protocol does not."),
    False: ("classic EPaxos", ABOUT_CLASSIC),
}
"""`is_scheduled` of a cell -> its name in sentences, and what that means."""

LEGEND: Final = (
    "Milliseconds from the intended send time to the reply, with 95 % confidence intervals. p50, p99 and the mean are"
    f" over the answered commands of all sites and seeds. p99 needs {100 * BEYOND_MIN:,} commands. A ratio above 1"
    f" means faster than Raft under its best measured leader. Figures tie if they are within {100 * (LOSS - 1):.0f} %."
    " Others are not significant if their intervals overlap. –: too few samples, not measured, or the ratio of a run"
    " marked with !."
)
_PLANNED: Final = (
    " Computed: the mean by `epaxos plan`, which leaves out processing and queueing."
    " >= marks a lower bound: under a leader without a lease, reads queue after writes."
)
_LOCAL: Final = " Local: the share of the reads at leaseholders that were answered at once."
_MODEL: Final = (
    "All times and rates are those of the slow clock. The replicas are real, and their threads and syncs are slowed as"
    " much as the clock. That is a model, which overstates CPU time: a thread that pauses so often has cold caches."
)
_LOSS_COLUMNS: Final = ("workload", "of", "protocol", "figure", "ms", "Raft, ms")
_COSTS: Final = {
    "mean\nbound": "Mean bound: the computed lowest latency at each site, averaged over the load.",
    "fast\npath": "Fast path: the share of the logged commands, or in virtual time of their batches.",
    "SCC\np50/max": "SCC: the batches that execute together.",
    "syncs": "Syncs, and bytes between replicas, are for each command, over all replicas.",
    "check-\npoints": "Checkpoints are those under the measured load.",
    "queued": "Queued: the time for which a replica waited for a real core.",
    "busy": "Busy: the CPUs of the machine.",
    "busiest,\nµs": "The busiest replica bounds a deployment with a machine for each: its CPU time and the bytes that"
    " it sends are for each command of any site.",
}
"""A column of the table of costs -> its explanation."""


class Table(NamedTuple):
    """A table whose first `names` columns are text."""

    head: list[str]
    rows: list[list[str]]
    names: int = 3

    def text(self) -> str:
        """Return it for a terminal."""
        return render([Column(title, right=at >= self.names) for at, title in enumerate(self.head)], self.rows)

    def without_empty_columns(self) -> Table:
        """Return it without the columns that have no figure in any row."""
        kept = [at for at in range(len(self.head)) if any(row[at].strip(f"{ABSENT}/") for row in self.rows)]
        return Table([self.head[at] for at in kept], [[row[at] for at in kept] for row in self.rows], self.names)


def real_or_virtual(result: Result, matrix: str = "") -> str:
    """Return the kind of a result and its links, in a few words. `matrix` replaces the name of its matrix."""
    kind = {"virtual": "Virtual time, on", "live": "Real, cluster"}.get(result["backend"], "Real, on emulated")
    networks = result.get("load", {}).get("links", ())
    where = (matrix or result["matrix"]) + (f", links: {networks[0]}" if len(networks) == 1 else "")
    if is_model(result):
        return f"Model of {cores(result)}, on emulated {where}"
    return f"{kind} {where}" + (f", {cores(result)}" if cores(result) else "")


def is_model(result: Result) -> bool:
    """True if the clock of a result was slowed."""
    return (result.get("slow") or 1) > 1


def cores(result: Result) -> str:
    """Return which cores the replicas of a comparison had. It is empty unless they ran on one machine."""
    if is_model(result):
        return f"dedicated hosts (clock slowed {result['slow']} times)"
    if result.get("slow"):
        return "a core for each replica"
    return "shared cores" if "cells" in result and result["backend"] not in ("virtual", "live") else ""


def failures(cell: Result) -> str:
    """Return the failed commands of a cell and their sites in words, or an empty text."""
    failing = {name: site for name, site in cell["sites"].items() if site["failed"]}
    every = "all " * (not any(site["answered"] for site in failing.values()))
    failed = sum(site["failed"] for site in failing.values())
    return f"{every}{failed:,} commands failed at {', '.join(failing)}" if failing else ""


def doubts(cell: Result) -> list[str]:
    """Return the reasons why the figures of a cell do not show the protocol alone."""
    return saturation(cell) + flaws(cell)


def saturation(cell: Result) -> list[str]:
    """Return the reasons why the figures of a cell show the limit of the machine."""
    found = _lack_of_cores(cell)
    name, limit = ("replica_share", BUSY_MAX) if cell.get("loop_share") is None else ("loop_share", LOOP_MAX)
    if (cell.get(name) or 0) > limit:
        found.append("a replica saturated its CPU")
    return found


def _lack_of_cores(cell: Result) -> list[str]:
    """Return the reasons that a slower clock would remove. A replica that needs more than a core is not among them."""
    if (cell.get("busy_share") or 0) > BUSY_MAX:
        return [f"the CPUs were saturated ({percent(cell['busy_share'])} busy)"]
    if (cell.get("queued_share") or 0) > QUEUED_MAX:
        return [f"the CPUs were saturated (replicas waited for one {percent(cell['queued_share'])} of the time)"]
    return []


def _is_late(cell: Result) -> bool:
    return (cell.get("lag_us") or 0) > LAG_MAX_US


def flaws(cell: Result) -> list[str]:
    """Return the reasons why the figures of a cell are not those of its offered load."""
    found = []
    if _is_late(cell):
        found.append(
            f"the load generator or its connections were saturated (p99 {ms(cell['lag_us'])} ms late)"
            ", or a replica stalled"
        )
    if failed := failures(cell):
        found.append(f"{failed}, and are in no percentile")
    return found


def _busiest(cell: Result, load: Result) -> tuple[str, str]:
    """Return the microseconds of CPU time and the bytes sent that one command costs the busiest replica."""
    share = cell.get("replica_share")
    commands = sum(site["answered"] + site["failed"] for site in cell["sites"].values())  # also those of a burst
    used_us = share and 1e6 * share * load["seconds"] * load.get("seeds", 1)
    return count(used_us / commands if used_us and commands else None), count(cell.get("busiest_bytes_a_command"))


def _is_loose(latency: dict[str, Any], name: str) -> bool:
    """True for a median that a few other commands would move by more than a tie, as if it falls between two sites.

    The seeds do not show that, since each gives a site the same share of the commands.
    """
    if name != "p50" or latency[name] is None or not (found := latency.get("p50_interval")):
        return False
    return bool(LOSS * found[0] < latency[name] or LOSS * latency[name] < found[1])


def ends(latency: dict[str, Any], name: str) -> tuple[float, float] | None:
    """Return the ends of the confidence interval of `p50`, `p99` or `mean`, or None if it has none."""
    if name == "p99":
        return tuple(latency["p99_interval"]) if latency["p99_interval"] else None
    error = latency[f"{name}_error"]
    if _is_loose(latency, name):
        low, high = latency["p50_interval"]
        return min(low, max(0, latency[name] - (error or 0))), max(high, latency[name] + (error or 0))
    return None if error is None else (max(0, latency[name] - error), latency[name] + error)


def with_interval(latency: dict[str, Any], name: str) -> str:
    """Return `p50`, `p99` or `mean` in milliseconds, with its confidence interval if it has one."""
    if (found := ends(latency, name)) is None:
        return ms(latency[name])
    is_range = name == "p99" or _is_loose(latency, name)
    interval = f"({'–'.join(map(ms, found))})" if is_range else f"± {ms(latency[f'{name}_error'])}"
    return f"{ms(latency[name])} {interval}"


class Estimate(NamedTuple):
    """A measured time, and the ends of the range in which it may lie."""

    value: float
    low: float
    high: float


def estimate(latency: dict[str, Any], name: str) -> Estimate:
    """Return `p50`, `p99` or `mean` with the ends of its interval, or with the noise that `older` has found."""
    noise_us = latency.get("noise") or 0
    low, high = ends(latency, name) or (latency[name] - noise_us, latency[name] + noise_us)
    margin = LOSS if _is_loose(latency, name) else 1  # it may well lie at an end, so a tie with that end is no win
    return Estimate(latency[name], low / margin, high * margin)


def compare(ours: Estimate, theirs: Estimate) -> Verdict:
    """Return how one time compares with another. A tie is close; ranges that overlap prove nothing either way."""
    if max(ours.value, theirs.value) <= LOSS * min(ours.value, theirs.value):
        return "tie"
    return "faster" if ours.high < theirs.low else "slower" if theirs.high < ours.low else "undecided"


def verdict(cell: Result, other: Result, kind: str, name: str) -> Verdict | None:
    """Return how `p50`, `p99` or `mean` of a cell compares with that of another. Both are cells of `Findings`.

    Return None if either has too few samples, was saturated or lost commands.
    """
    ours, theirs = cell["kinds"][kind], other["kinds"][kind]
    if ours[name] is None or theirs[name] is None or doubts(cell) or doubts(other):
        return None
    return compare(estimate(ours, name), estimate(theirs, name))


def _titled(cell: Result) -> Result:
    """Return a cell with the names that it has in tables and sentences."""
    keys = f"{100 * cell['conflict']:g} % conflicts" if cell["zipf"] is None else cell["workload"]
    shown = cell["label"] + ", scheduled" * bool(cell["is_scheduled"])
    return cell | {
        "keys": cell.get("name") or keys,
        "setting": ", ".join(filter(None, (cell["disk"], cell["links"]))),
        "system": _VARIANTS.get(cell["is_scheduled"], [title_of(cell["protocol"])])[0],
        "shown": shown,
        "marked": shown + " !" * bool(doubts(cell)),
    }


class Findings:
    """A result of `compare`, of any release."""

    def __init__(self, result: Result) -> None:
        self.result = result
        self.cells = [_titled(older.upgraded(cell, result)) for cell in result["cells"]]
        self.rates = sorted({cell["offered_per_s"] for cell in self.cells})
        self.disks = list(dict.fromkeys(cell["disk"] for cell in self.cells))
        self.networks = list(dict.fromkeys(cell["links"] for cell in self.cells))
        self.weights: dict[str, float] = self.cells[0]["weights"] if self.cells else {}
        """Site -> its share of the load, if the user chose voters or weights."""
        self.legend = LEGEND + _PLANNED * bool(self.weights) + _LOCAL * result["load"].get("local_reads", False)
        self.legend += f" {older.ABOUT}" * older.is_older(result)
        self.sizes = sorted({len(cell["voters"]) for cell in self.cells})
        """The numbers of voters."""
        self.is_by_size = len(self.sizes) > 1 and not older.is_older(result)
        """True if all systems ran with several numbers of voters. An earlier release gave each system its best."""
        self.loads: dict[str, list[Result]] = {}
        """A workload, with its rate, disk, links and number of voters if there are several -> its cells."""
        for cell in self.cells:
            variant = f", {per_s(cell['offered_per_s'])}/s" * (len(self.rates) > 1)
            variant += f", {cell['disk']}" * (len(self.disks) > 1)
            variant += f", {cell['links']}" * (len(self.networks) > 1)
            cell["load"] = cell["keys"] + variant
            cell["size"] = in_voters([len(cell["voters"])]) * self.is_by_size
            cell["variant"] = variant + f", {cell['size']}" * self.is_by_size
            self.loads.setdefault(cell["keys"] + cell["variant"], []).append(cell)

    def trace(self) -> list[str]:
        """Return the summary of the trace, if the load is one."""
        return [f"{cell['name']}: {cell['about']}." for cell in self.cells[:1] if "trace" in self.result["load"]]

    def method(self) -> str:
        """Return how the figures were made."""
        result, load = self.result, self.result["load"]
        first, seeds = load["seed"], load.get("seeds", 1)
        drawn = f"seed {first}" if seeds == 1 else f"each of the seeds {first} to {first + seeds - 1}"
        where = f"each of {len(result['sites'])} sites" if len(result["sites"]) > 1 else result["sites"][0]
        offer = f"offer {' or '.join(map(per_s, self.rates))} commands/s in all, for {load['seconds']:g} s with {drawn}"
        shares = ", ".join(f"{site} {100 * share:.3g} %" for site, share in self.weights.items())
        mixes = dict.fromkeys(
            (f" of {cell['name']}", cell["about"]) if cell.get("name") else ("", cell["about"].partition(", ")[2])
            for cell in self.cells
            if "trace" not in load
        )
        tls = ", with TLS" * load.get("tls", False)
        if load.get("peer_tls"):
            tls = ", with TLS between this project's replicas"
        is_leased = load.get("local_reads", False)
        holders = f" that is placed at {' or '.join(load['holders'])}" if "holders" in load else ""
        disks = "; ".join(disk or f"syncs of up to {SYNC_US / 1000:g} ms" for disk in self.disks)
        return " ".join(
            [
                f"{real_or_virtual(result)}: {in_words(result['backend'])}{tls}.",
                f"Open-loop clients ({shares})" if shares else f"Open-loop clients, {load['clients']} at {where},",
                "replay the trace." if "trace" in load else f"{offer}.",
                *[_MODEL] * is_model(result),
                *self._about_voters(),
                *self._about_pipelines(),
                *(f"Commands{name}: {mix}." for name, mix in mixes if mix),
                *[f"Simulated disks: {disks}."] * (result["backend"] == "virtual"),
                *self._about_links(),
                *dict.fromkeys(_VARIANTS[at][1] for cell in self.cells if (at := cell["is_scheduled"]) is not None),
                *[f"Every replica of this project{holders} holds a read lease for all keys."] * is_leased,
                *result.get("notes", ()),
                *["The run was interrupted, so cells are missing."] * result.get("interrupted", False),
            ]
        )

    def _about_voters(self) -> Iterator[str]:
        for size in dict.fromkeys(cell["size"] for cell in self.cells if self.weights):
            yield from _placements([cell for cell in self.cells if cell["size"] == size], size or "voters")

    def _about_pipelines(self) -> Iterator[str]:
        if rates := [cell["offered_per_s"] for cell in self.cells if cell.get("is_pipelined")]:
            yield f"From {min(rates):,.0f}/s on, each client of this project has one pipelined, unordered connection."

    def _about_links(self) -> Iterator[str]:
        if len(self.networks) > 1:
            yield f"Links: {'; '.join(self.networks)}."
        if any(self.networks):
            yield "Leaders, optimum and bounds are those of the clean matrix."
            if self.result["backend"] == "virtual":
                yield "Simulated TCP has no congestion window, so real loss can cost more under a heavy load."

    def best(self, load: str) -> dict[str, Result]:
        """Return each protocol's best cell under a load: that with the lowest median, of writes if it has any.

        Among medians that tie, the mean decides. Cells that lost commands count only if there is no other.
        """
        best = {}
        for protocol in dict.fromkeys(cell["protocol"] for cell in self.loads[load]):
            cells = [cell for cell in self.loads[load] if cell["protocol"] == protocol]
            cells = [cell for cell in cells if not failures(cell)] or cells
            least_us = min(_first_us(cell, "p50") for cell in cells)
            ties = [cell for cell in cells if _first_us(cell, "p50") <= LOSS * least_us]
            best[protocol] = min(ties, key=lambda cell: _first_us(cell, "mean"))
        return best

    def raft(self, load: str) -> Result | None:
        """Return the cell of Raft under its best leader."""
        return self.best(load).get(RAFT.name)

    def duels(self) -> Iterator[tuple[str, str, Result, Result]]:
        """Yield (load, reads or writes, the cell without a leader, that of Raft)."""
        for load, kind, cell in self.each():
            if cell["leader"] is None and (raft := self.raft(load)):
                yield load, kind, cell, raft

    def each(self) -> Iterator[tuple[str, str, Result]]:
        """Yield (load, reads or writes, cell) in the order of the tables."""
        for load, cells in self.loads.items():
            yield from ((load, kind, cell) for kind in cells[0]["kinds"] for cell in cells)

    def answer(self) -> str:
        """Return one line with the medians and means of the first load, or an empty text if it compares none."""
        for load, kind, _ in self.each():
            cells = [cell for cell in self._trusted(load) if cell["kinds"][kind][self.middle] is not None]
            if len(cells) > 1:
                cells.sort(key=lambda cell: cell["kinds"][kind][self.middle])
                leaders = dict.fromkeys(f"leader {cell['leader']}" for cell in cells if cell["leader"])
                leased = ["local reads"] * self.result["load"].get("local_reads", False)
                model = [f"a model with the clock slowed {self.result.get('slow')} times"] * is_model(self.result)
                setting = ", ".join([*leaders, load, *leased, *model])
                line = f"{kind.removesuffix('s')}: {_times(cells, kind, self.middle)} ({setting})."
                if self.middle == "mean":
                    return f"Mean {line}"
                has_means = all(cell["kinds"][kind]["mean"] is not None for cell in cells)
                return f"Median {line}" + f" Mean: {_times(cells, kind, 'mean')}." * has_means
        return ""

    @property
    def middle(self) -> str:
        """The figure with which the findings begin. A mix from an earlier release has no median."""
        is_mix = any(len(cell["kinds"]) > 1 for cell in self.cells)
        return "mean" if is_mix and older.is_older(self.result) else "p50"

    def _trusted(self, load: str) -> list[Result]:
        return [cell for cell in self.best(load).values() if not doubts(cell)]

    def headline(self) -> str:
        """Return the sentences of `rankings`, `outages` and `advice` as one paragraph."""
        return " ".join([*self.rankings(), *self.outages(), *self.advice()])

    def outages(self) -> list[str]:
        """Return a sentence for each cell whose commands failed on changed links or disks."""
        return [
            f"With {load}, {failures(cell)} under {cell['shown']}."
            for load, cells in self.loads.items()
            for cell in cells
            if failures(cell) and cell["setting"]
        ]

    def rankings(self) -> list[str]:
        """Return who is faster and by how much: under the first load, and over all. It quotes no saturated run."""
        middle = _MIDDLES[self.middle]
        for load, kind, _ in self.each():
            trusted = self._trusted(load)
            if ranking := self._ranking(trusted, kind, self.middle):
                leased = " and local reads" * self.result["load"].get("local_reads", False)
                sentences = [f"For {kind} with {load}{leased}, {middle} {ranking}.", *self._beyond(trusted, kind)]
                if (
                    kind == "writes"
                    and "reads" in trusted[0]["kinds"]
                    and (ranking := self._ranking(trusted, "reads", self.middle))
                ):
                    sentences += [f"For reads, {middle} {ranking}.", *self._beyond(trusted, "reads")]
                left_out = ["Runs that were saturated or lost commands are left out."] * any(map(doubts, self.cells))
                return [*sentences, *self._score(), *left_out, *self._about_model()]
        return [self._without_duel(), *self._about_model()]

    def _about_model(self) -> list[str]:
        return [f"This is a model of {cores(self.result)}."] * is_model(self.result)

    def advice(self) -> list[str]:
        """Return a sentence that suggests a value of `--slow`, if that could relieve a saturated cell."""
        factor = self.result.get("suggested_slow")
        relieved = _lack_of_cores if self.result.get("slow") else saturation
        if not (factor and any(relieved(cell) or _is_late(cell) for cell in self.cells)):
            return []
        if is_model(self.result):
            return [f"This machine was saturated even so: try --slow {factor}."]
        without = " without --etcd" * any(cell["protocol"] == etcd.NAME for cell in self.cells)
        return [f"To model dedicated hosts, try --slow {factor}{without}."]

    def _beyond(self, cells: list[Result], kind: str) -> Iterator[str]:
        """Yield the sentences after that on the median. The legend says why a short run has no p99."""
        if tail := self._ranking(cells, kind, "p99"):
            yield f"At p99 {tail}."
        if planned := [cell for cell in cells if cell["kinds"][kind].get("computed") and cell["kinds"][kind]["mean"]]:
            cell = min(planned, key=lambda cell: cell["kinds"][kind]["computed"])
            mean, computed = (ms(cell["kinds"][kind][name]) for name in ("mean", "computed"))
            yield f"The mean under {cell['system']} is {mean} ms, and the plan computes {computed} ms."

    def _ranking(self, cells: list[Result], kind: str, name: str) -> str:
        """Return how the lowest `p50` or `p99` of these cells compares with the others, or nothing without two."""
        having = [cell for cell in cells if cell["kinds"][kind][name] is not None]
        if len(having) < 2:
            return ""
        first, *others = sorted(having, key=lambda cell: (cell["kinds"][kind][name], cell["protocol"]))
        least_us, verdicts = first["kinds"][kind][name], [verdict(first, cell, kind, name) for cell in others]

        groups: list[tuple[list[Result], Verdict | None]] = []  # cells that tie share a clause
        for cell, found in zip(others, verdicts, strict=True):
            if groups and groups[-1][1] == found and verdict(groups[-1][0][0], cell, kind, name) == "tie":
                groups[-1][0].append(cell)
            else:
                groups.append(([cell], found))

        def named(equal: list[Result]) -> str:
            leaders = [f" (leader {cell['leader']})" * bool(cell["leader"] and name != "p99") for cell in equal]
            if len(set(leaders)) == 1:
                return f"{_listed([cell['system'] for cell in equal])}{leaders[0]}"
            return _listed([cell["system"] + leader for cell, leader in zip(equal, leaders, strict=True)])

        def beside(equal: list[Result], found: Verdict | None) -> str:
            ends_us = [cell["kinds"][kind][name] for cell in (equal[0], equal[-1])]
            times = " to ".join(dict.fromkeys(map(ms, ends_us)))
            factors = " to ".join(dict.fromkeys(ratio(us / least_us) for us in ends_us)) if least_us else ""
            unclear = {"tie": ", a tie", "undecided": ", which is not significant"}
            remark = unclear.get(found or "", factors and f", {factors} times as long")
            return f"{named(equal)} take{'s' * (len(equal) == 1)} {times} ms{remark}"

        is_clear = {*verdicts} == {"faster"}
        verb = f"is {'faster' if len(others) == 1 else 'fastest'}, with" if is_clear else "takes"
        text = f"{named([first])} {verb} {ms(least_us)} ms{':' if is_clear else ', and'} "
        text += "; ".join(beside(equal, found) for equal, found in groups)
        loose = [cell for cell in having if _is_loose(cell["kinds"][kind], name)]
        for cell in loose:
            span = " to ".join(map(ms, ends(cell["kinds"][kind], name) or ()))
            text += f"; the median under {cell['system']} may lie at {span} ms"
        if "undecided" not in verdicts or "trace" in self.result["load"]:
            return text
        # Four times the samples halve an interval. That of the median comes from the seeds.
        flag = "seconds" if name == "p99" else "seeds"
        longer = f"--{flag} {4 * self.result['load'].get(flag, 1):g}"
        unless = ", unless a median falls between two sites" * bool(loose)
        return f"{text} (a longer run narrows intervals that overlap{unless}: try {longer})"

    def _score(self) -> Iterator[str]:
        """Yield one sentence on how the protocols without a leader fare against Raft, if there are several loads."""
        scores: dict[str, dict[str, Counter[Verdict | None]]] = {}
        for _, kind, ours, raft in self.duels():
            for name, words in FIGURES.items():
                if found := verdict(ours, raft, kind, name):
                    scores.setdefault(ours["system"], {}).setdefault(words, Counter())[found] += 1
        told = [
            f"{system} wins "
            + " and ".join(
                f"{each['faster']} of {each.total()} at {words}" + f" (Raft {each['slower']})" * bool(each["slower"])
                for words, each in figures.items()
            )
            for system, figures in scores.items()
            if any(each.total() > 1 for each in figures.values())
        ]
        if told:
            yield f"Of all comparisons with Raft, {'; '.join(told)}."

    def _without_duel(self) -> str:
        for load, kind, cell in self.each():
            if (us := cell["kinds"][kind][self.middle]) is not None and not doubts(cell):  # a local read takes 0 ms
                return f"With {load}, {kind} take {ms(us)} ms {_MIDDLES[self.middle]} ({cell['shown']})."
        # On chosen links or disks failed commands are a result, which the headline tells by itself.
        cells = [cell for cell in self.cells if not (cell["setting"] and failures(cell))] or self.cells
        if failed := {name for cell in cells for name, site in cell["sites"].items() if site["failed"]}:
            return f"Commands failed at {', '.join(sorted(failed))}: there is no finding."
        if any(map(doubts, cells)):
            text = "The runs were saturated, so there is no finding: lower --rate, or stop other work."
            if self.result["backend"] == "live" or self.result.get("slow"):
                return text
            return f"{text} `--backend virtual` gives the protocols' latencies on any machine."
        remedy = "give a longer trace" if "trace" in self.result["load"] else "raise --seconds or --rate"
        return f"There are too few samples for a median: {remedy}."

    def losses(self) -> Table:
        """Return every figure in which Raft beats a protocol without a leader. It leaves out saturated runs."""
        rows = []
        for load, kind, cell, raft in self.duels():
            if doubts(cell) or doubts(raft):
                continue
            ours, theirs = cell["kinds"][kind], raft["kinds"][kind]
            rows += [
                [load, kind, cell["shown"], name, with_interval(ours, name), with_interval(theirs, name)]
                for name in _JUDGED
                if verdict(cell, raft, kind, name) == "slower"
            ]
            is_undecided = verdict(cell, raft, kind, "mean") == "undecided"
            noise_us = sum(each["mean_error"] or each.get("noise") or 0 for each in (ours, theirs)) * is_undecided
            rows += [
                [load, kind, cell["shown"], f"p50 at {site}", ms(us), ms(raft_us)]
                for site, us in ours["sites"].items()
                if (raft_us := theirs["sites"].get(site)) is not None  # a local read takes 0 ms
                and (us or 0) > max(LOSS * raft_us, raft_us + noise_us)
            ]
        return Table([*_LOSS_COLUMNS], rows, 4)

    def undecided_losses(self) -> Table:
        """Return every figure that is lower under Raft, but whose intervals overlap."""
        rows = [
            [load, kind, cell["shown"], name, with_interval(ours, name), with_interval(theirs, name)]
            for load, kind, cell, raft in self.duels()
            for ours, theirs in [(cell["kinds"][kind], raft["kinds"][kind])]
            for name in _JUDGED
            if verdict(cell, raft, kind, name) == "undecided" and theirs[name] < ours[name]
        ]
        return Table([*_LOSS_COLUMNS], rows, 4)

    def cautions(self) -> list[str]:
        """Return a sentence for each cell that is marked with an exclamation mark, or whose leader changed."""
        return [
            f"{'! ' * bool(doubts(cell))}{load}, {cell['shown']}: {'; '.join(found)}."
            for load, cells in self.loads.items()
            for cell in cells
            if (found := doubts(cell) + ["the leader did not lead all the time"] * cell.get("was_deposed", False))
        ]

    def latencies(self) -> Table:
        """Return the main table, which `legend` explains. It has ratios if Raft was measured."""
        compared = tuple(FIGURES) if any(map(self.raft, self.loads)) else ()
        local = ["local"] if self.result["load"].get("local_reads") else []
        planned = ["computed"] if self.weights else []
        rows = [
            [
                *(load, kind, cell["marked"], f"{cell['kinds'][kind]['count']:,}"),
                *(_computed(cell["kinds"][kind]) for _ in planned),
                *(with_interval(cell["kinds"][kind], name) for name in ("mean", *FIGURES)),
                *(_ratio(self.raft(load), cell, kind, name) for name in compared),
                *(percent(cell["local_share"]) if kind == "reads" else "" for _ in local),
            ]
            for load, kind, cell in self.each()
        ]
        ratios = [f"Raft / this,\n{name}" for name in compared]
        return Table(["workload", "of", "protocol", "commands", *planned, "mean", *FIGURES, *ratios, *local], rows)

    def by_size(self) -> Table:
        """Return a row for each number of voters, with the systems side by side under their best leaders."""
        systems = list(dict.fromkeys(cell["system"] for cell in self.cells))
        rows: dict[tuple[str, str], dict[tuple[int, int], dict[str, str]]] = {}
        for load, kind, cell in self.each():
            if cell is self.best(load)[cell["protocol"]]:
                figures = " / ".join(ms(cell["kinds"][kind][name]) for name in ("p50", "mean", "p99"))
                row = rows.setdefault((cell["load"], kind), {}).setdefault((len(cell["voters"]), cell["survives"]), {})
                row[cell["system"]] = figures + " !" * bool(doubts(cell))
        return Table(
            ["workload", "of", "voters", "may be\ndown", *(f"{system},\np50 / mean / p99" for system in systems)],
            [
                [*of, *map(str, size), *(figures.get(system, ABSENT) for system in systems)]
                for of, sizes in rows.items()
                for size, figures in sizes.items()
            ],
            2,
        )

    def optimum(self) -> dict[str, int]:
        """Return the round trip from each site to its nearest majority."""
        return {site: each["optimum_us"] for cell in self.cells for site, each in cell["sites"].items()}

    def detours(self) -> Iterator[str]:
        """Yield a sentence for each site that reaches a majority sooner through a leader than on its own links."""
        if self.weights:  # no optimum is shown
            return
        optimum = {site: us for site, us in self.optimum().items() if us is not None}
        leaders = [cell["leader"] for cell in self.cells if cell["leader"] in optimum]
        for site, direct_us in optimum.items():
            detours_us = {leader: self._rtt_us(site, leader) + optimum[leader] for leader in leaders}
            best = min(detours_us, key=detours_us.__getitem__, default=None)
            if best is not None and detours_us[best] < direct_us:
                yield (
                    f"At {site}, the leader {best} can beat the optimum, which counts only direct links:"
                    f" the detour through {best} takes {ms(detours_us[best])} ms instead of {ms(direct_us)} ms."
                )

    def _rtt_us(self, site: str, other: str) -> int:
        sites = self.result["sites"]
        return int(self.result["rtt_us"][sites.index(site)][sites.index(other)])

    def sites(self) -> Table:
        """Return the median at each site, compared with the optimum or the figure of the plan."""
        if self.weights:
            head = [f"{site}\n{100 * share:.3g} %" for site, share in self.weights.items()]
            rows = [
                [load, kind, name, *(ms(cell["kinds"][kind][field].get(site)) for site in self.weights)]
                for load, kind, cell in self.each()
                for name, field in ((cell["marked"], "sites"), ("  computed", "computed_medians"))
                if cell["kinds"][kind][field]
            ]
            return Table(["workload", "p50 of", "protocol", *head], rows)
        optimum = self.optimum()
        rows = [["", "", "optimum, computed", *map(ms, optimum.values())]]
        rows += [
            [load, kind, cell["marked"], *(ms(cell["kinds"][kind]["sites"].get(site)) for site in optimum)]
            for load, kind, cell in self.each()
        ]
        return Table(["workload", "p50 of", "protocol", *optimum], rows)

    def costs(self) -> Table:
        """Return the bounds, tails and costs that this back end has measured. The bound does not hold with leases."""
        is_leased = self.result["load"].get("local_reads", False)
        rows = [
            [
                *(load, cell["marked"], ms(None if is_leased else cell["mean_bound_us"])),
                *(ms(cell["pooled_us"][name]) for name in ("p90", "p99", "p99.9")),
                percent(cell["mean_fast_share"]),
                "/".join(count(cell["groups"][name]) for name in ("p50", "max")),
                *(ratio(cell["syncs_a_command"]), count(cell["bytes_a_command"]), percent(cell.get("busy_share"))),
                *(percent(cell.get("queued_share")), count(cell.get("checkpoints") or None)),
                *_busiest(cell, self.result["load"]),
            ]
            for load, cells in self.loads.items()
            for cell in cells
        ]
        head = ["workload", "protocol", "mean\nbound", "p90", "p99", "p99.9", "fast\npath", "SCC\np50/max"]
        head += ["syncs", "bytes", "busy", "queued", "check-\npoints", "busiest,\nµs", "busiest,\nbytes"]
        return Table(head, rows, 2).without_empty_columns()

    def about_costs(self) -> str:
        """Return the legend of `costs`."""
        return " ".join(["Reads and writes together.", *(_COSTS[name] for name in self.costs().head if name in _COSTS)])

    def text(self) -> str:
        """Return everything for a terminal, the answer first."""
        headline, legend, costs, method = (
            textwrap.fill(each, 110, break_on_hyphens=False)
            for each in (self.headline(), self.legend, self.about_costs(), self.method())
        )
        main = "\n".join([self.latencies().text(), *self.cautions()])
        answer = self.answer()
        first = [answer or headline, *(textwrap.fill(each, 110, break_on_hyphens=False) for each in self.trace())]
        first += [self.by_size().text()] if self.is_by_size else []
        first += [main, headline] if answer else [main]
        sites = "\n".join([self.sites().text(), *(textwrap.fill(each, 110) for each in self.detours())])
        return "\n\n".join([*first, legend, sites, self.costs().text(), costs, method])


def in_voters(sizes: Sequence[int]) -> str:
    """Return numbers of voters in words."""
    return f"{' or '.join(map(str, sizes))} voter{'s' * (sizes[-1] > 1)}"


def _placements(cells: Sequence[Result], subject: str) -> Iterator[str]:
    """Yield a sentence for each placement of the voters of these cells."""
    loads: dict[str, dict[str, dict[str, None]]] = {}  # system -> its voters in words -> the loads with them
    for cell in cells:
        quorum = f", with a commit quorum of {cell['commit_quorum']}" * bool(cell["commit_quorum"])
        case = cell["keys"] + f" (leader {cell['leader']})" * bool(cell["leader"])
        loads.setdefault(cell["system"], {}).setdefault(" ".join(cell["voters"]) + quorum, {})[case] = None
    systems: dict[str, list[str]] = {}
    for system, placements in loads.items():
        for voters, cases in placements.items():
            systems.setdefault(voters + f" for {_listed([*cases])}" * (len(placements) > 1), []).append(system)
    verb = "is" if subject.endswith("voter") else "are"
    yield from (f"The {subject} of {_listed(names)} {verb} at {voters}." for voters, names in systems.items())


def _first_us(cell: Result, name: str) -> float:
    """Return a figure of a cell's writes, or of its reads if it has no writes. A missing figure sorts last."""
    us = next(iter(cell["kinds"].values()))[name]
    return math.inf if us is None else us


def _times(cells: Sequence[Result], kind: str, name: str) -> str:
    return ", ".join(f"{cell['system']} {ms(cell['kinds'][kind][name])} ms" for cell in cells)


def _computed(latency: dict[str, Any]) -> str:
    bound_us = latency.get("computed_at_least")
    return ms(latency["computed"]) if bound_us is None else f">= {ms(bound_us)}"


def _listed(names: Sequence[str]) -> str:
    """Return each name once, as in `A, B and C`."""
    *most, last = dict.fromkeys(names)
    return f"{', '.join(most)} and {last}" if most else last


def _ratio(raft: Result | None, cell: Result, kind: str, name: str) -> str:
    if raft is None or (found := verdict(cell, raft, kind, name)) is None:
        return ABSENT
    above, below = raft["kinds"][kind][name], cell["kinds"][kind][name]
    if found in ("tie", "undecided") and cell is not raft:
        return "tie" if found == "tie" else "not significant"
    return ratio(above / below if above and below else None)
