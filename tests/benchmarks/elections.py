"""The time without a leader that can commit, after a leader has died for good, in virtual time.

Each run has a cluster of its own, on the delays of a matrix, under a light load. The leader loses its power at a random
moment after its first commit. Two times count from there: until the next leader sends its first entry, and until it
commits. From then on commands are answered again.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Annotated, Any, Final

import click

from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import PROTOCOL, Flag, OnMatrix, flags_of
from epaxos.bench.harness.virtual import LINKS_UP_US, SECOND_US, VirtualBench
from epaxos.bench.load.tally import percentile
from epaxos.command import Payload
from epaxos.errors import ConfigError
from epaxos.ids import InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.interface import Order
from epaxos.protocols.leader.view import LeaderView, Leads
from epaxos.protocols.registry import spec_of
from epaxos.runtime.terminal.columns import Column, ms, render
from epaxos.testing.checkers.record import Incarnation
from epaxos.topology import Matrix

FIRST_WITHIN_US: Final = 60 * SECOND_US
"""The time limit for the first election."""
NEXT_WITHIN_US: Final = 60 * SECOND_US
STEP_US: Final = 10_000
NOT_DETECTED_US: Final = 10**12


@dataclass(frozen=True, kw_only=True)
class ElectionOptions(OnMatrix):
    """The settings of the election experiment."""

    protocol: Annotated[str, Flag("A protocol with a leader.", PROTOCOL.kind)] = "raft"
    runs: Annotated[int, Flag("Crashes, each in a cluster of its own.", click.IntRange(1, 10_000))] = 200
    detect_ms: Annotated[
        int | None,
        Flag("Time until the links break. Default: only silence shows the crash.", click.IntRange(0, 60_000)),
    ] = None
    leader: Annotated[str | None, Flag("The leader that dies. Default: any.", metavar="SITE")] = None
    rate_per_s: float = 10.0
    """The commands a second at each site. Each has its own key."""
    seed: Annotated[int, Flag("Seed of the first run.")] = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Election:
    """One crash. Times count from it, and None stands for more than `NEXT_WITHIN_US`."""

    dead: str
    next: str | None
    elected_us: int | None
    commits_us: int | None


@dataclass(frozen=True, kw_only=True)
class ElectionResult:
    """All runs."""

    options: ElectionOptions
    elections: list[Election]

    @property
    def wrong(self) -> list[str]:
        """Return the promises that do not hold."""
        left = sum(each.commits_us is None for each in self.elections)
        return [f"after {left} crashes no leader was able to commit for {NEXT_WITHIN_US // SECOND_US} s"] * bool(left)


def run_elections(options: ElectionOptions, progress: Callable[[str], None] = lambda text: None) -> ElectionResult:
    """Run all crashes.

    Raises Violation if safety is lost, and ConfigError for an unknown matrix, a site that is not in it, or a protocol
    without a leader.
    """
    matrix = options.load_matrix()
    elections = []
    for number in range(options.runs):
        elections.append(_Run(options, matrix, number).outcome())
        progress(f"run {number + 1} of {options.runs}: {elections[-1].dead} died")
    return ElectionResult(options=options, elections=elections)


class _Run:
    """One cluster, one crash."""

    def __init__(self, options: ElectionOptions, matrix: Matrix, number: int) -> None:
        self.options = options
        self.bench = VirtualBench(
            matrix,
            protocol=options.protocol,
            detect_us=NOT_DETECTED_US if options.detect_ms is None else options.detect_ms * 1_000,
            seed=options.seed + number,
            leader=None if options.leader is None else matrix.index(options.leader),
        )
        self._dead: ReplicaId | None = None
        self._elected: dict[ReplicaId, int] = {}
        self._commits: tuple[ReplicaId, int] | None = None
        spec = spec_of(options.protocol)
        if not spec.has_leader:
            raise ConfigError(f"{options.protocol} has no leader that could die")
        if not isinstance(view := spec.view(), LeaderView):
            raise ConfigError(
                f"this reads the messages of built-in protocols: measure {spec.name} with `bench failover`"
            )
        self._view = view
        self.bench.watch.sent.append(self._sent)
        self.bench.watch.decided.append(self._decided)

    def _sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if self._dead not in (None, incarnation.replica) and isinstance(self._view.note(message), Leads):
            self._elected.setdefault(incarnation.replica, self.bench.now_us)

    def _decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        if self._commits is None and incarnation.replica in self._elected:
            self._commits = incarnation.replica, self.bench.now_us

    def outcome(self) -> Election:
        """Run from the first election to the next one."""
        bench, options = self.bench, self.options
        dead = self._leader()
        crash_us = bench.now_us + bench.rngs["crash"].randrange(SECOND_US)
        for site in range(bench.n):
            key = _keys(site)
            bench.open_loop(site, rate_per_s=options.rate_per_s, from_us=bench.now_us, until_us=crash_us, key=key)
        bench.run_until(crash_us)
        self._dead = dead
        bench.cut_power(dead)
        while self._commits is None and bench.now_us < crash_us + NEXT_WITHIN_US:
            self._load_idle_leaders()
            bench.run_until(bench.now_us + STEP_US)
        sites = bench.matrix.sites
        if self._commits is None:
            return Election(dead=sites[dead], next=None, elected_us=None, commits_us=None)
        next_, commits_us = self._commits
        return Election(
            dead=sites[dead],
            next=sites[next_],
            elected_us=self._elected[next_] - crash_us,
            commits_us=commits_us - crash_us,
        )

    def _load_idle_leaders(self) -> None:
        """Give a new leader something to commit. Not every protocol begins a term with an entry."""
        bench = self.bench
        for site in self._elected:
            status = bench.nodes[site].engine.protocol.status()
            if status["known"] == status["commit"] and not status["open"]:
                bench.open_loop(
                    site, rate_per_s=500, from_us=bench.now_us, until_us=bench.now_us + STEP_US, key=_keys(site)
                )

    def _leader(self) -> ReplicaId:
        """Return the leader, as soon as all replicas agree on it and on its term, and the options allow it."""
        bench, wanted = self.bench, self.options.leader
        bench.run_until(LINKS_UP_US)
        while bench.now_us < FIRST_WITHIN_US:
            statuses = [node.engine.protocol.status() for node in bench.nodes]
            agreed = {
                (status["term"], status["leader"], bool(status["commit"]) or not status["known"]) for status in statuses
            }
            if len(agreed) == 1:
                _, leader, committed = agreed.pop()
                if isinstance(leader, int) and committed and wanted in (None, bench.matrix.sites[leader]):
                    return leader
            bench.run_until(bench.now_us + STEP_US)
        raise ConfigError(f"no leader was elected within {FIRST_WITHIN_US // SECOND_US} s")


def _keys(site: ReplicaId) -> Callable[[int], bytes]:
    return lambda number: b"own:%d:%d" % (site, number)


def as_table(result: ElectionResult) -> str:
    """Return the result as text."""
    options = result.options
    titles = ("runs", "elected\nmedian", "\np90", "\np99", "able to commit\nmedian", "\np90", "\np99", "\nlongest")
    columns = [Column("dead leader", right=False), *map(Column, titles)]
    dead = sorted({each.dead for each in result.elections})
    rows = [_row(site, [each for each in result.elections if each.dead == site]) for site in dead]
    told = "only its silence tells" if options.detect_ms is None else f"its links break after {options.detect_ms} ms"
    lines = [
        f"a leader dies on {options.where} ({options.protocol}): {options.runs} runs, seed {options.seed}; {told}",
        "virtual time, modelled links and disks; from the crash until the next leader, in ms",
        "",
        render(columns, rows, foot=[_row("all", result.elections)]),
        "",
        *result.wrong,
        "there was a leader again each time: " + ("NO" if result.wrong else "yes"),
    ]
    return "\n".join(lines)


def _times_us(elections: list[Election]) -> tuple[list[int], list[int]]:
    elected = sorted(each.elected_us for each in elections if each.elected_us is not None)
    return elected, sorted(each.commits_us for each in elections if each.commits_us is not None)


def _row(name: str, elections: list[Election]) -> list[str]:
    elected, commits = _times_us(elections)
    cells = [ms(percentile(times, share)) for times in (elected, commits) for share in (0.5, 0.9, 0.99)]
    return [name, str(len(elections)), *cells, ms(commits[-1] if commits else None)]


def to_json(result: ElectionResult) -> dict[str, Any]:
    """Return the result as plain values, with every run."""
    elected, commits = _times_us(result.elections)
    shares = {"p50_us": 0.5, "p90_us": 0.9, "p99_us": 0.99}
    return {
        "options": asdict(result.options),
        "elected": {name: percentile(elected, share) for name, share in shares.items()},
        "commits": {name: percentile(commits, share) for name, share in shares.items()},
        "runs": [asdict(each) for each in result.elections],
        "wrong": result.wrong,
    }


@click.command()
@flags_of(ElectionOptions)
def election(**chosen: Any) -> ElectionOptions:
    """Kill the leader of many clusters for good, in virtual time, and measure the time until the next commit.

    \b
    Example: python -m tests.benchmarks election --runs 200
    """
    return ElectionOptions(**chosen)


EXPERIMENT: Final = Experiment("election", election, run_elections, as_table, to_json)
