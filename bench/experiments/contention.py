"""Latency under contention, in virtual time: scheduled EPaxos beside classic EPaxos and the best-placed Raft."""

from __future__ import annotations

import gc
from bisect import bisect
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from itertools import accumulate, product
from random import Random
from statistics import mean, median
from typing import Any, Final, NamedTuple

import click

from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.virtual import LINKS_UP_US, SECOND_US, Asked, VirtualBench
from epaxos.engine.submission import DEFAULT_LIMITS
from epaxos.errors import ConfigError
from epaxos.protocols.epaxos.cores import contended
from epaxos.protocols.registry import EPAXOS, RAFT
from epaxos.terminal.amount import POSITIVE, Amount
from epaxos.terminal.tables import Column, render
from epaxos.topology import Matrix, bounds, load as load_matrix

HOT_KEY: Final = b"hot"
BEGIN_US: Final = LINKS_UP_US + 8 * SECOND_US
"""The preferred leader leads by then."""
WARMUP_US: Final = 2 * SECOND_US
STEP_US: Final = 100_000
DRAIN_US: Final = 11 * SECOND_US
DETECT_US: Final = 2 * SECOND_US
"""After this much silence a real link counts as broken."""
TURN_US: Final = 400_000
ZIPF_KEYS: Final = 10_000

SYSTEMS: Final = {
    EPAXOS.name: (EPAXOS, DEFAULT_LIMITS),
    "classic": (EPAXOS, DEFAULT_LIMITS._replace(hold_ms=0)),
    RAFT.name: (RAFT, DEFAULT_LIMITS),
}


def _skew(bench: VirtualBench, victim: int) -> None:
    for node in bench.nodes:
        node.jump((node.me - victim) * 400_000)


def _cut_off(bench: VirtualBench, victim: int) -> None:
    bench.lose_sent(bench.nodes[victim])  # so its last messages have reached only the nearer peers
    bench.cut_power(victim)


def _slow_disk(bench: VirtualBench, victim: int) -> None:
    bench.nodes[victim].lag_us = SECOND_US


def _slow_disks(bench: VirtualBench, victim: int) -> None:
    for node in bench.nodes:
        node.lag_us = 80_000


def _stalls(bench: VirtualBench, victim: int) -> None:
    bench.stuck = 0.002


class Load(NamedTuple):
    """The commands of a run, and its fault. Commands that the fields leave over write keys of their own."""

    about: str
    hot_share: float = 1.0
    factor: int = 1
    """Of the rate."""
    is_zipf: bool = False
    is_local: bool = False
    """True if only the first site has clients."""
    in_turn: bool = False
    fault: Callable[[VirtualBench, int], None] | None = None
    """It strikes the member of the core that would lead Raft best."""
    fault_us: int = BEGIN_US + WARMUP_US + SECOND_US // 2 + 1_000
    """Just after a ping, which is the worst moment for a clock to jump."""
    loses_site: bool = False
    """True if the clients of that replica are left out of the results."""


LOADS: Final = {
    "cold": Load("no conflict", 0.0),
    "rare": Load("2 % on one key", 0.02),
    "quarter": Load("25 % on one key", 0.25),
    "hot": Load("100 % on one key"),
    "flood": Load("the same, ten times the rate", factor=10),
    "zipf": Load("Zipf 0.99, 50 % writes", is_zipf=True),
    "one-site": Load("one key, one site", is_local=True),
    "in-turn": Load("one key, sites in turn", in_turn=True),
    "death": Load("50 %, a member dies silently", 0.5, fault=VirtualBench.cut_power, loses_site=True),
    "cut-off": Load("50 %, the same, its last messages lost", 0.5, fault=_cut_off, loses_site=True),
    "freeze": Load(
        "50 %, a member freezes for 1.5 s",
        0.5,
        fault=lambda bench, at: bench.nodes[at].pause(bench.now_us + 1_500_000),
        loses_site=True,
    ),
    "slow-disk": Load("50 %, a member's syncs take 1 s", 0.5, fault=_slow_disk, loses_site=True),
    "slow-disks": Load("50 %, all syncs take 80 ms", 0.5, fault=_slow_disks, fault_us=BEGIN_US),
    "stalls": Load("50 %, 1 in 500 syncs stalls", 0.5, fault=_stalls, fault_us=BEGIN_US + WARMUP_US),
    "skew": Load("100 %, clocks 0.4 s apart", fault=_skew, fault_us=0),
    "jump": Load("100 %, a clock jumps 1 h ahead", fault=lambda bench, at: bench.nodes[at].jump(3_600 * SECOND_US)),
    "jump-back": Load(
        "100 %, a clock jumps 1 h back", fault=lambda bench, at: bench.nodes[at].jump(-3_600 * SECOND_US)
    ),
}


@dataclass(frozen=True, kw_only=True)
class ContentionOptions:
    """The settings of the contention experiment."""

    matrices: tuple[str, ...]
    loads: tuple[str, ...]
    systems: tuple[str, ...]
    rate_per_s: float
    seconds: float
    seeds: int


Metrics = dict[str, float]
"""`p50_us`: the mean of the sites' medians. `p99_us`: that of the worst site. `hot_max_us` and `other_max_us`: the
slowest command on the hot key, and on others. `core_us`: from the first command to a core at all replicas."""


@dataclass(frozen=True, kw_only=True)
class ContentionResult:
    """The medians over the seeds, by matrix, load and system."""

    options: ContentionOptions
    cells: dict[str, dict[str, dict[str, Metrics]]]
    wrong: list[str]


def run_contention(options: ContentionOptions, progress: Callable[[str], None] = lambda text: None) -> ContentionResult:
    """Run every cell. Raises Violation if safety is lost, and ConfigError for an unknown matrix."""
    matrices = {name: _matrix(name) for name in options.matrices}
    result = ContentionResult(options=options, cells={}, wrong=[])
    cells = list(product(matrices, options.loads, options.systems))
    for done, (name, load, system) in enumerate(cells):
        runs = []
        for seed in range(1, options.seeds + 1):
            progress(f"{name}, {load}, {system}: run {done * options.seeds + seed} of {len(cells) * options.seeds}")
            gc.disable()  # a run becomes garbage only as a whole
            try:
                metrics, lost = _run(matrices[name], LOADS[load], system, options, seed)
            finally:
                gc.enable()
                gc.collect()
            runs.append(metrics)
            if lost:
                result.wrong.append(f"{name}, {load}, {system}, seed {seed}: {lost} commands got no reply")
        medians = {key: median(run[key] for run in runs) for key in runs[0] if all(key in run for run in runs)}
        result.cells.setdefault(name, {}).setdefault(load, {})[system] = medians
    return result


def _matrix(text: str) -> Matrix:
    name, _, size = text.rpartition(":")
    if not name or not size.isdecimal():
        return load_matrix(text)
    matrix = load_matrix(name)
    if not 3 <= int(size) <= len(matrix.sites):
        raise ConfigError(f"--matrix {text}: take 3 to {len(matrix.sites)} of its sites")
    return matrix.only(matrix.sites[: int(size)])


def _run(matrix: Matrix, load: Load, system: str, options: ContentionOptions, seed: int) -> tuple[Metrics, int]:
    """Return the metrics of one run, and the number of commands without a reply."""
    spec, limits = SYSTEMS[system]
    leaders = [matrix.index(placed.site) for placed in bounds.leaders(matrix)]
    core, _ = contended(matrix.rtt_us)
    victim = next(site for site in leaders if site in core or not core)
    bench = VirtualBench(matrix, protocol=spec.name, limits=limits, leader=leaders[0], seed=seed, detect_us=DETECT_US)
    bench.send_clocks()
    if load.fault is not None:
        bench.at(load.fault_us, load.fault, bench, victim)
    first_us = BEGIN_US + WARMUP_US
    end_us = first_us + int(options.seconds * SECOND_US)
    _submit(bench, load, options.rate_per_s * load.factor, end_us + SECOND_US // 4)
    metrics: Metrics = {}
    for at_us in range(BEGIN_US, end_us, STEP_US):
        bench.run_until(at_us)
        if not metrics and all(node.engine.protocol.status().get("core") for node in bench.nodes):
            metrics["core_us"] = at_us - BEGIN_US
    bench.run_until(end_us + DRAIN_US)
    asked = [a for a in bench.asked if first_us <= a.asked_us < end_us and not (load.loses_site and a.site == victim)]
    return metrics | _latencies(asked), sum(each.took_us is None for each in asked)


def _submit(bench: VirtualBench, load: Load, rate_per_s: float, until_us: int) -> None:
    if load.in_turn:
        for number, at_us in enumerate(range(BEGIN_US, until_us, TURN_US)):
            bench.at(at_us, bench.ask, number % bench.n, HOT_KEY, b"%d" % number)
        return
    for site in range(1 if load.is_local else bench.n):
        key, reads = partial(_key, load, site, bench.forks[f"keys.{site}"]), 0.5 * load.is_zipf
        bench.open_loop(site, rate_per_s=rate_per_s, from_us=BEGIN_US, until_us=until_us, key=key, read_share=reads)


def _key(load: Load, site: int, rng: Random, number: int) -> bytes:
    if load.is_zipf:
        rank = bisect(_zipf_sums(), rng.random() * _zipf_sums()[-1])
        return b"%d" % rank if rank else HOT_KEY
    return HOT_KEY if rng.random() < load.hot_share else b"%d:%d" % (site, number)


@cache
def _zipf_sums() -> list[float]:
    return list(accumulate(rank**-0.99 for rank in range(1, ZIPF_KEYS + 1)))


def _latencies(asked: list[Asked]) -> Metrics:
    metrics: Metrics = {}
    sites: dict[int, list[int]] = {}
    for each in asked:
        if each.took_us is not None:
            sites.setdefault(each.site, []).append(each.took_us)
            name = "hot_max_us" if each.key == HOT_KEY else "other_max_us"
            metrics[name] = max(metrics.get(name, 0), each.took_us)
    if sites:
        metrics["p50_us"] = mean(map(median, sites.values()))
        metrics["p99_us"] = max(sorted(took)[len(took) * 99 // 100] for took in sites.values())
    return metrics


def as_table(result: ContentionResult) -> str:
    """Return the result as text."""
    options = result.options

    def shown(metrics: Metrics, *names: str) -> str:
        return "/".join(f"{metrics[name] / 1000:.0f}" if name in metrics else "-" for name in names)

    columns = [
        *(Column(f"{system}\np50/p99") for system in options.systems),
        *(Column(f"{system}\nmax hot/other") for system in options.systems),
        Column("core\nafter"),
    ]
    lines = [
        f"virtual time, open loop, {options.rate_per_s:g} commands/s at each site for {options.seconds:g} s after"
        f" {WARMUP_US // SECOND_US} s of warm-up; seeds: {options.seeds}",
        "ms from command to reply; p50 is the mean of the sites' medians, p99 that of the worst site",
    ]
    for matrix, loads in result.cells.items():
        rows = [
            [
                LOADS[load].about,
                *(shown(metrics, "p50_us", "p99_us") for metrics in systems.values()),
                *(shown(metrics, "hot_max_us", "other_max_us") for metrics in systems.values()),
                shown(systems.get(EPAXOS.name, {}), "core_us"),
            ]
            for load, systems in loads.items()
        ]
        lines += ["", render([Column(matrix, right=False), *columns], rows)]
    return "\n".join([*lines, *result.wrong])


def _names(option: str, text: str, known: dict[str, Any]) -> tuple[str, ...]:
    names = tuple(known if text == "all" else dict.fromkeys(text.split(",")))
    if not set(names) <= known.keys():
        raise click.UsageError(f"{option} {text}: must be `all`, or some of {', '.join(known)}, separated by commas")
    return names


@click.command()
@click.option(
    "--matrix",
    "matrices",
    multiple=True,
    default=("gryff5",),
    show_default=True,
    help="A latency matrix by name or path; NAME:N takes its first N sites.",
)
@click.option(
    "--loads", default="cold,quarter,hot,flood,zipf", show_default=True, help=f"`all`, or some of {', '.join(LOADS)}."
)
@click.option("--systems", default=",".join(SYSTEMS), show_default=True, help="`classic` has limits.hold_ms = 0.")
@click.option(
    "--rate", "rate_per_s", type=POSITIVE, default=100.0, show_default=True, help="Commands per second at each site."
)
@click.option("--seconds", default=5.0, show_default=True, type=Amount(1, 600), help="Simulated time that is measured.")
@click.option("--seeds", default=1, show_default=True, type=click.IntRange(1, 99), help="Report the median of so many.")
def contention(loads: str, systems: str, **chosen: Any) -> ContentionOptions:
    """Compare latency on hot keys with classic EPaxos and the best Raft leader, in virtual time.

    Some loads have a fault: a member of the core dies, freezes or is slow, disks stall, or clocks are wrong.

    \b
    Example: epaxos bench contention --loads hot --rate 10 --seconds 2
    """
    return ContentionOptions(
        loads=_names("--loads", loads, LOADS), systems=_names("--systems", systems, SYSTEMS), **chosen
    )


EXPERIMENT: Final = Experiment("contention", contention, run_contention, as_table)
