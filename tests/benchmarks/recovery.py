"""The recovery of the instances that a dead coordinator left undecided, in virtual time.

One site of a matrix loses its power under load, for good. The other replicas must decide its open instances, as they
were proposed or as a Nop, and execute them. The bound is three of the longest round trips of the matrix, from the
moment at which the peers notice the crash.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass
from random import Random
from typing import Annotated, Any, Final

import click

from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import Flag, OnMatrix, flags_of
from epaxos.bench.harness.virtual import LINKS_UP_US, SECOND_US, VirtualBench
from epaxos.bench.load.tally import percentile
from epaxos.command import NOP, Payload
from epaxos.ids import InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.epaxos.hot_keys.distances import predict
from epaxos.protocols.epaxos.kinds import bitmap, options_of
from epaxos.protocols.epaxos.messages import PreAccept
from epaxos.protocols.interface import Order
from epaxos.runtime.terminal.columns import Column, ms, percent, render
from epaxos.testing.checkers.record import Incarnation

ROUND_TRIPS: Final = 3
HOT_KEYS: Final = 2
LOADED_US: Final = 1_000_000
"""The least time under load before the crash, and the time under load after it."""
WAIT_US: Final = 20_000_000
"""The time after the crash at which an open instance counts as never finished."""


@dataclass(frozen=True, kw_only=True)
class RecoveryOptions(OnMatrix):
    """The settings of the recovery experiment."""

    runs: Annotated[int, Flag("Number of crashes.", click.IntRange(1, 10_000))] = 100
    detect_ms: Annotated[
        int, Flag("Time from the crash until the other replicas notice.", click.IntRange(0, 60_000))
    ] = 500
    rate_per_s: float = 20.0
    """At each site."""
    hot_share: float = 0.3
    """The share of the commands on two keys that all sites share. The others have keys of their own."""
    seed: Annotated[int, Flag("Seed of the first run. Each further run adds 1.")] = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Orphan:
    """An instance that the dead coordinator left undecided. Times count from the moment its peers noticed."""

    victim: str
    decided_us: int | None
    """By the first."""
    finished_us: int | None
    """The time at which the last replica had executed it."""
    nop: bool


@dataclass(frozen=True, kw_only=True)
class RecoveryResult:
    """The orphans of all runs."""

    options: RecoveryOptions
    bound_us: int
    orphans: list[Orphan]
    unanswered: int
    """The number of commands at the other sites that were never answered."""

    @property
    def wrong(self) -> list[str]:
        """Return the promises that do not hold."""
        left = len(self.orphans) - len(_finished_us(self.orphans))
        late = [us for us in _finished_us(self.orphans) if us > self.bound_us]
        found = [f"{left} instances were never finished"] * bool(left)
        found += [f"{len(late)} instances took longer than the bound, up to {ms(max(late))} ms"] if late else []
        return found + [f"{self.unanswered} commands of live sites were never answered"] * bool(self.unanswered)


def run_recovery(options: RecoveryOptions, progress: Callable[[str], None] = lambda text: None) -> RecoveryResult:
    """Run all crashes. Raises Violation if safety is lost, and ConfigError for an unknown matrix."""
    matrix = options.load_matrix()
    orphans: list[Orphan] = []
    unanswered = 0
    for number in range(options.runs):
        run = _Run(options, number)
        found, open_ = run.outcome()
        orphans += found
        unanswered += open_
        progress(f"run {number + 1} of {options.runs}: {len(orphans)} instances left undecided so far")
    bound_us = ROUND_TRIPS * max(map(max, matrix.rtt_us))
    return RecoveryResult(options=options, bound_us=bound_us, orphans=orphans, unanswered=unanswered)


class _Run:
    """One cluster, one crash."""

    def __init__(self, options: RecoveryOptions, number: int) -> None:
        self.options = options
        matrix = options.load_matrix()
        core = options_of(bitmap(predict(matrix.rtt_us, 1).fixed_quorum), 1)  # so that the run has one epoch
        self.bench = VirtualBench(matrix, options=core, detect_us=options.detect_ms * 1_000, seed=options.seed + number)
        self.victim = number % self.bench.n
        self.begun: dict[InstanceId, None] = {}
        """The instances of the victim for which it has sent messages."""
        self.decided: dict[InstanceId, tuple[int, Payload]] = {}
        self.bench.watch.sent.append(self._sent)
        self.bench.watch.decided.append(self._decided)

    def _sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, PreAccept) and incarnation.replica == self.victim == message.id.lane:
            self.begun[message.id] = None

    def _decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        self.decided.setdefault(id_, (self.bench.now_us, payload))

    def outcome(self) -> tuple[list[Orphan], int]:
        """Return the orphans, and the number of commands of live sites that were never answered."""
        bench, options = self.bench, self.options
        crash_us = LINKS_UP_US + LOADED_US + bench.rngs["crash"].randrange(SECOND_US)
        for site in range(bench.n):
            key = _keys(options, site, bench.rngs[f"keys.{site}"])
            until_us = crash_us + LOADED_US
            bench.open_loop(site, rate_per_s=options.rate_per_s, from_us=LINKS_UP_US, until_us=until_us, key=key)
        bench.run_until(crash_us)
        bench.cut_power(self.victim)
        left = [id_ for id_ in self.begun if id_ not in self.decided]
        noticed_us = crash_us + options.detect_ms * 1_000
        bench.run_until(noticed_us + WAIT_US)
        live = [each for each in bench.asked if each.site != self.victim]
        return [self._orphan(id_, noticed_us) for id_ in left], sum(each.answered_us is None for each in live)

    def _orphan(self, id_: InstanceId, noticed_us: int) -> Orphan:
        bench = self.bench
        ran = [bench.ran[site].get(id_) for site in range(bench.n) if site != self.victim]
        times_us = [each.at_us for each in ran if each is not None]
        decided_us, payload = self.decided.get(id_, (None, None))
        return Orphan(
            victim=bench.matrix.sites[self.victim],
            decided_us=None if decided_us is None else decided_us - noticed_us,
            finished_us=max(times_us) - noticed_us if len(times_us) == len(ran) else None,
            nop=payload is NOP,
        )


def _keys(options: RecoveryOptions, site: ReplicaId, rng: Random) -> Callable[[int], bytes]:
    def key(number: int) -> bytes:
        if rng.random() < options.hot_share:
            return b"hot:%d" % rng.randrange(HOT_KEYS)
        return b"own:%d:%d" % (site, number)

    return key


def as_table(result: RecoveryResult) -> str:
    """Return the result as text."""
    options, orphans = result.options, result.orphans
    columns = [Column("dead", right=False), *map(Column, ("left\nundecided", "Nop", "p50", "p90", "p99", "max"))]
    victims = list(options.load_matrix().sites)
    rows = [_row(victim, [each for each in orphans if each.victim == victim]) for victim in victims]
    lines = [
        f"a coordinator dies on {options.where}: {options.runs} runs, {options.rate_per_s:g} commands/s at each site,"
        f" {percent(options.hot_share)} on {HOT_KEYS} shared keys, seed {options.seed}",
        f"virtual time, modelled links and disks; noticed after {options.detect_ms} ms, and from then on, in ms, until"
        " executed at every other site",
        "",
        render(columns, rows, foot=[_row("all", orphans)]),
        "",
        f"bound: {ROUND_TRIPS} of the longest round trips, {ms(result.bound_us)} ms after it was noticed",
        *result.wrong,
        "everything left undecided was finished within the bound: " + ("NO" if result.wrong else "yes"),
    ]
    return "\n".join(lines)


def _finished_us(orphans: list[Orphan]) -> list[int]:
    return sorted(each.finished_us for each in orphans if each.finished_us is not None)


def _row(name: str, orphans: list[Orphan]) -> list[str]:
    finished_us = _finished_us(orphans)
    nops = sum(each.nop for each in orphans)
    shares = (percentile(finished_us, share) for share in (0.5, 0.9, 0.99))
    return [name, str(len(orphans)), str(nops), *map(ms, shares), ms(finished_us[-1] if finished_us else None)]


def to_json(result: RecoveryResult) -> dict[str, Any]:
    """Return the result as plain values, with every orphan."""
    finished_us = _finished_us(result.orphans)
    return {
        "options": asdict(result.options),
        "bound_us": result.bound_us,
        "left": len(result.orphans),
        "nops": sum(each.nop for each in result.orphans),
        "finished": {
            "p50_us": percentile(finished_us, 0.5),
            "p90_us": percentile(finished_us, 0.9),
            "p99_us": percentile(finished_us, 0.99),
            "max_us": finished_us[-1] if finished_us else None,
        },
        "orphans": [asdict(each) for each in result.orphans],
        "wrong": result.wrong,
    }


@click.command()
@flags_of(RecoveryOptions)
def recovery(**chosen: Any) -> RecoveryOptions:
    """Measure how soon the other replicas finish the instances of a dead coordinator, in virtual time.

    \b
    Example: python -m tests.benchmarks recovery --matrix gryff5 --runs 200
    """
    return RecoveryOptions(**chosen)


EXPERIMENT: Final = Experiment("recovery", recovery, run_recovery, as_table, to_json)
