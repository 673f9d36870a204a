"""The return of a replica that has missed thousands of instances, in virtual time.

It measures how soon the replica has learned them, at what rate, and the latency at the other replicas meanwhile. The
model covers the protocol: the replica asks at a bounded rate, and no command of another replica waits for it. It does
not cover the disk reads of old decisions, which that rate bounds.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Annotated, Any, Final

import click

from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import Flag, OnMatrix, flags_of
from epaxos.bench.harness.virtual import LINKS_UP_US, SECOND_US, VirtualBench
from epaxos.bench.load.tally import percentile
from epaxos.ids import ReplicaId, Vector
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.messages import Message
from epaxos.protocols.epaxos.catchup import STEP_US
from epaxos.protocols.epaxos.messages import Commit
from epaxos.runtime.terminal.columns import Column, ms, render
from epaxos.testing.checkers.record import Incarnation

BEFORE_US: Final = 5_000_000
"""The time under load with all replicas up."""
DETECT_US: Final = 500_000
LOOK_US: Final = 20_000
SHOWN_EVERY_US: Final = 200_000
GIVE_UP_US: Final = 120_000_000
TOLERANCE: Final = 1.05
SLACK_US: Final = 5_000
"""The allowed rise of a percentile at the other replicas during the catch-up: 5 % and 5 ms."""
RATE_MAX: Final = INTERNAL_LIMITS.catch_up_ids * SECOND_US // STEP_US
"""The most instances of a lane that the replica asks for in a second."""


@dataclass(frozen=True, kw_only=True)
class CatchupOptions(OnMatrix):
    """The settings of the catch-up experiment."""

    away: Annotated[
        int, Flag("Instances that the replica misses while it is down.", click.IntRange(100, 1_000_000))
    ] = 20_000
    rate_per_s: float = 100.0
    """The commands a second at each site. Every command has a key of its own."""
    seed: Annotated[int, Flag("Seed of the arrival times.")] = 1


@dataclass(frozen=True, kw_only=True)
class CatchupResult:
    """The result of a run. Times are in microseconds."""

    options: CatchupOptions
    site: str
    missed: int
    """The number of instances that the replica had not executed at its return."""
    took_us: int | None
    """The time from its start until it had executed them all, or None if it never had."""
    per_lane_s: int
    """The most decisions of one lane that it received in one second."""
    shown: list[dict[str, int]]
    """Its status during the catch-up, five times a second."""
    others_us: dict[str, dict[str, list[int]]]
    """Period (`before`, `away`, `catching up`) -> site -> ascending latencies of the commands sent in it."""

    @property
    def wrong(self) -> list[str]:
        """Return the promises that do not hold."""
        found = ["it never caught up"] if self.took_us is None else []
        if self.per_lane_s > 1.1 * RATE_MAX:
            found.append(f"{self.per_lane_s} decisions of one lane in a second; {RATE_MAX} are asked for at most")
        for site, before_us in self.others_us["before"].items():
            for share in (0.5, 0.9):
                usual = percentile(before_us, share)
                found_us = percentile(self.others_us["catching up"][site], share)
                if usual is not None and found_us is not None and found_us > usual * TOLERANCE + SLACK_US:
                    found.append(f"p{100 * share:.0f} at {site} was {ms(usual)} ms and is {ms(found_us)} ms")
        return found


def run_catchup(options: CatchupOptions, progress: Callable[[str], None] = lambda text: None) -> CatchupResult:
    """Run the measurement. Raises Violation if safety is lost, and ConfigError for an unknown matrix."""
    return _Run(options, progress).outcome()


class _Run:
    """One cluster. The last site of the matrix crashes and returns."""

    def __init__(self, options: CatchupOptions, progress: Callable[[str], None]) -> None:
        self.options = options
        self.progress = progress
        self.bench = bench = VirtualBench(options.load_matrix(), detect_us=DETECT_US, seed=options.seed)
        self.away = bench.n - 1
        self.down_us = LINKS_UP_US + BEFORE_US
        self.back_us = self.down_us
        self.sent: Counter[tuple[int, ReplicaId]] = Counter()
        """(second, lane) -> missed decisions that were sent to the replica."""
        self.missed = [0] * bench.n
        """For each lane, the highest slot that the replica missed."""
        bench.watch.sent.append(self._sent)

    def _sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if self.away in peers and isinstance(message, Commit) and message.id.slot <= self.missed[message.id.lane]:
            self.sent[self.bench.now_us // SECOND_US, message.id.lane] += 1

    def outcome(self) -> CatchupResult:
        """Load the cluster, crash a replica, load on, restart it, and wait until it has caught up."""
        bench, options = self.bench, self.options
        away_us = int(2 * options.away / options.rate_per_s / (bench.n - 1) * SECOND_US)
        for site in range(bench.n):
            end_us = self.down_us if site == self.away else self.down_us + away_us + GIVE_UP_US
            bench.open_loop(
                site, rate_per_s=options.rate_per_s, from_us=LINKS_UP_US, until_us=end_us, key=_own_keys(site)
            )
        bench.run_until(self.down_us)
        had = self._executed(self.away)
        bench.cut_power(self.away)
        while sum(self._executed(0)) - sum(had) < options.away:
            bench.run_until(bench.now_us + SHOWN_EVERY_US)
            self.progress(f"down: {sum(self._executed(0)) - sum(had)} of {options.away} missed")
        self.back_us = bench.now_us
        return self._come_back(had)

    def _executed(self, site: ReplicaId) -> Vector:
        return self.bench.nodes[site].engine.executor.executed().watermark

    def _come_back(self, had: Vector) -> CatchupResult:
        bench = self.bench
        witness = self._executed(0)
        self.missed = list(witness)
        bench.restart(bench.nodes[self.away])
        engine = bench.nodes[self.away].engine
        shown: list[dict[str, int]] = []
        took_us = None
        while took_us is None and bench.now_us < self.back_us + GIVE_UP_US:
            bench.run_until(bench.now_us + LOOK_US)
            done = self._executed(self.away)
            if (bench.now_us - self.back_us) % SHOWN_EVERY_US == 0:
                status: Any = engine.protocol.status()["catching_up"]
                shown.append(dict(status))
                self.progress(f"catching up: {status['missing']} missing, {status['per_s']}/s")
            if all(have >= goal for have, goal in zip(done, witness, strict=True)):
                took_us = bench.now_us - self.back_us
        return CatchupResult(
            options=self.options,
            site=bench.matrix.sites[self.away],
            missed=sum(witness) - sum(had),
            took_us=took_us,
            per_lane_s=max(self.sent.values(), default=0),
            shown=shown,
            others_us=self._others(),
        )

    def _others(self) -> dict[str, dict[str, list[int]]]:
        periods = {
            "before": (LINKS_UP_US, self.down_us - SECOND_US),
            "away": (self.down_us, self.back_us),
            "catching up": (self.back_us, self.bench.now_us),
        }
        names = [name for site, name in enumerate(self.bench.matrix.sites) if site != self.away]
        found: dict[str, dict[str, list[int]]] = {period: {name: [] for name in names} for period in periods}
        for each in self.bench.asked:
            for period, (first_us, last_us) in periods.items():
                if each.site != self.away and first_us <= each.asked_us < last_us and each.took_us is not None:
                    found[period][self.bench.matrix.sites[each.site]].append(each.took_us)
        for by_site in found.values():
            for took_us in by_site.values():
                took_us.sort()
        return found


def _own_keys(site: int) -> Callable[[int], bytes]:
    return lambda number: b"%d:%d" % (site, number)


def as_table(result: CatchupResult) -> str:
    """Return the result as text."""
    options, periods = result.options, result.others_us
    columns = [Column("site", right=False)]
    for period in periods:
        columns += [Column(f"{period}\np50"), Column("\np90"), Column("\np99")]
    rows = [_row(site, [by_site[site] for by_site in periods.values()]) for site in periods["before"]]
    pooled = _row("all", [sorted(us for each in by_site.values() for us in each) for by_site in periods.values()])
    took = "never" if result.took_us is None else f"{result.took_us / SECOND_US:.1f} s"
    lines = [
        f"{result.site} was down on {options.where} while the others took {options.rate_per_s:g} commands/s each,"
        f" seed {options.seed}",
        "virtual time, modelled links and disks; latency at the other sites, in ms",
        "",
        render(columns, rows, foot=[pooled]),
        "",
        f"{result.missed} instances missed; learned and executed after {took}; at most {result.per_lane_s} a second of"
        f" one lane ({RATE_MAX} are asked for at most)",
        *result.wrong,
        f"learned, and within {100 * (TOLERANCE - 1):.0f} % and {SLACK_US // 1_000} ms for the others:"
        f" {'NO' if result.wrong else 'yes'}",
    ]
    return "\n".join(lines)


def _row(name: str, periods_us: list[list[int]]) -> list[str]:
    return [name, *(ms(percentile(us, share)) for us in periods_us for share in (0.5, 0.9, 0.99))]


def to_json(result: CatchupResult) -> dict[str, Any]:
    """Return the result as plain values, with percentiles instead of samples."""
    others = {
        period: {
            site: {"p50_us": percentile(us, 0.5), "p90_us": percentile(us, 0.9), "p99_us": percentile(us, 0.99)}
            for site, us in by_site.items()
        }
        for period, by_site in result.others_us.items()
    }
    return {
        "options": asdict(result.options),
        "site": result.site,
        "missed": result.missed,
        "took_us": result.took_us,
        "per_lane_s": result.per_lane_s,
        "rate_max": RATE_MAX,
        "shown": result.shown,
        "others": others,
        "wrong": result.wrong,
    }


@click.command()
@flags_of(CatchupOptions)
def catchup(**chosen: Any) -> CatchupOptions:
    """Measure how soon a returning replica catches up, and the latency at the others meanwhile, in virtual time.

    \b
    Example: python -m tests.benchmarks catchup --away 20000
    """
    return CatchupOptions(**chosen)


EXPERIMENT: Final = Experiment("catchup", catchup, run_catchup, as_table, to_json)
