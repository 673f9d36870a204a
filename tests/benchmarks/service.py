"""What requests and tasks cost: latency in three regions in virtual time, and a machine's CPU time and memory."""

import gc
import random
import statistics
import time
import tracemalloc
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import Annotated, Any, Final

import click
import trio
from trio.testing import MockClock

import epaxos
from epaxos.bench.harness.cell import Progress
from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import Flag, flags_of
from epaxos.machines.object_commands import SEED_BYTES, Header, command_of
from epaxos.objects.machine import ObjectMachine
from epaxos.objects.schema import schema_of
from epaxos.runtime.terminal.columns import Column, render
from epaxos.storage.identity import NEWEST_VERSION
from epaxos.testing import cluster
from epaxos.testing.checkers.objects import SortingMachine
from epaxos.topology import load

SITES: Final = "CA", "VA", "IR"
RATE: Final = 10
"""The writes of each site in a second."""
FEW_TIMERS: Final = 10_000
CLAIMED: Final = 16
CLAIMS: Final = 200
SAMPLE: Final = 20_000
"""The number of requests, and of timers, whose memory is measured."""
_CALLS: Final = 200
"""The calls in a command that fills a machine."""
_BEGAN_MS: Final = 1_800_000_000_000
_HOUR_S: Final = 3600


@dataclass(frozen=True)
class Receipt:
    """A small result."""

    id: str
    seat: str
    total: int


class Shop(epaxos.Replicated):
    """The same write with and without keys, `once` and a task."""

    def __init__(self) -> None:
        self.tasks = epaxos.ReplicatedTasks()

    @epaxos.writes("seat")
    def keys(self, seat: str, key: str) -> Receipt:
        """With keys."""
        return Receipt(key, seat, 4250)

    @epaxos.writes("seat", once="key", keep_s=_HOUR_S)
    def once(self, seat: str, key: str) -> Receipt:
        """With keys and `once`."""
        return Receipt(key, seat, 4250)

    @epaxos.writes
    def task(self, seat: str, key: str) -> Receipt:
        """With a timer, and so without keys."""
        self.tasks.put(("expire", key), _HOUR_S)
        return Receipt(key, seat, 4250)

    @epaxos.writes
    def fill(self, count: int) -> None:
        """Put timers that are due in a random order."""
        for number in range(count):
            self.tasks.put(number, _HOUR_S * epaxos.random())


@dataclass(frozen=True, kw_only=True)
class ServiceOptions:
    """The settings of the experiment on requests and tasks."""

    seconds: Annotated[int, Flag("Virtual seconds of each load.", click.IntRange(1))] = 20
    timers: Annotated[int, Flag("The timers beside which claims are timed.", click.IntRange(1))] = 1_000_000


@dataclass(kw_only=True)
class ServiceResult:
    """A whole run. The first three dicts go by the methods of `Shop`."""

    options: ServiceOptions
    latencies: dict[str, dict[str, float]] = field(default_factory=dict)
    call_us: dict[str, float] = field(default_factory=dict)
    """The CPU time of a call in the machine."""
    sizes: dict[str, dict[str, float]] = field(default_factory=dict)
    """What one call leaves in memory and in a snapshot, and adds to the pause for that."""
    claim_us: dict[str, float] = field(default_factory=dict)
    """The median CPU time of a claim, by the number of timers."""


async def _latencies(method: str, seconds: int) -> dict[str, float]:
    """Each method gets the same arrivals."""

    async def write(shop: Any, key: str) -> None:
        began_s = trio.current_time()
        await getattr(shop, method)(key, key)
        took_ms.append(1000 * (trio.current_time() - began_s))

    async def arrive(site: str, shop: Any) -> None:
        rng = random.Random(site)
        for number in range(RATE * seconds):
            await trio.sleep(rng.expovariate(RATE))
            nursery.start_soon(write, shop, f"{site} {number}")

    took_ms: list[float] = []
    matrix = load("gryff5")
    async with cluster(Shop, sites=SITES) as sites:
        for pair in combinations(SITES, 2):
            sites._sites.network.delay(*pair, us=matrix.one_way_us(*pair))
        await trio.sleep(3)  # until pings have measured the links
        for site, shop in sites.replicas.items():
            await shop.keys(site, "")  # this opens its session
        async with trio.open_nursery() as nursery:
            for site, shop in sites.replicas.items():
                nursery.start_soon(arrive, site, shop)
    cuts = statistics.quantiles(took_ms, n=100)
    return {"p50_ms": cuts[49], "mean_ms": statistics.fmean(took_ms), "p99_ms": cuts[98]}


def _apply(machine: ObjectMachine, method: str, arguments: Sequence[tuple[Any, ...]], at_s: int = 0) -> float:
    """Apply calls as one command, and return its CPU time in microseconds."""
    schema = schema_of(Shop)
    calls = [schema.methods[method].encode(each, {})[0] for each in arguments]
    header = Header(_BEGAN_MS + 1000 * at_s, random.randbytes(SEED_BYTES), [], False, schema.signatures(calls))
    return _cpu_us(ObjectMachine.apply, machine, command_of(calls, header._replace(version=NEWEST_VERSION)))


def _cpu_us(run: Callable[..., object], *arguments: Any) -> float:
    began_s = time.thread_time()
    run(*arguments)
    return 1e6 * (time.thread_time() - began_s)


def _write(machine: ObjectMachine, method: str) -> float:
    return _apply(machine, method, [("A1", str(uuid.uuid4())) for _ in range(_CALLS)]) / _CALLS


def _sizes(method: str) -> dict[str, float]:
    machine = SortingMachine(Shop)
    tracemalloc.start()
    for _ in range(SAMPLE // _CALLS):
        _write(machine, method)
    gc.collect()
    memory_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return {
        "memory_bytes": memory_bytes / SAMPLE,
        "snapshot_bytes": sum(map(len, machine.save())) / SAMPLE,
        "pause_us": _cpu_us(machine.frozen_view) / SAMPLE,
    }


def _claim_us(timers: int) -> float:
    machine = SortingMachine(Shop)
    _apply(machine, "fill", [(timers,)])
    return statistics.median(_apply(machine, "tasks._claim", [(CLAIMED, 30.0)], _HOUR_S) for _ in range(CLAIMS))


def run_service(options: ServiceOptions, progress: Progress = lambda text: None) -> ServiceResult:
    """Measure each method, and then claims beside few and many timers."""
    result = ServiceResult(options=options)
    for method in "keys", "once", "task":
        progress(f"writes: {method}")
        clock = MockClock(autojump_threshold=0)
        result.latencies[method] = trio.run(_latencies, method, options.seconds, clock=clock)
        machine = SortingMachine(Shop)
        result.call_us[method] = statistics.median(_write(machine, method) for _ in range(20))
        result.sizes[method] = _sizes(method)
    for timers in FEW_TIMERS, options.timers:
        progress(f"claims beside {timers:,} timers")
        result.claim_us[f"{timers:,}"] = _claim_us(timers)
    return result


def as_table(result: ServiceResult) -> str:
    """Return the result as text."""
    names = {"keys": "with keys", "once": "with keys and once", "task": "with a timer"}
    rows = [
        [
            name,
            *(f"{each:.1f}" for each in (*result.latencies[method].values(), result.call_us[method])),
            *(f"{each:.1f}" for each in result.sizes[method].values()),
        ]
        for method, name in names.items()
    ]
    heads = "a write", "p50\nms", "mean\nms", "p99\nms", "CPU\nµs", "memory\nbytes", "snapshot\nbytes", "its pause\nµs"
    claims = [f"a claim of {CLAIMED} beside {timers} timers: {us:.0f} µs" for timers, us in result.claim_us.items()]
    about = f"{', '.join(SITES)} in virtual time, each with {RATE} writes a second"
    return "\n".join([about, "", render([*map(Column, heads)], rows), "", *claims])


@click.command()
@flags_of(ServiceOptions)
def service(**chosen: Any) -> ServiceOptions:
    """Measure what requests and tasks cost.

    Latencies are those of three regions in virtual time. CPU time and memory are those of one replica's machine.

    \b
    Example: python -m tests.benchmarks service --timers 100000
    """
    return ServiceOptions(**chosen)


EXPERIMENT: Final = Experiment("service", service, run_service, as_table)
