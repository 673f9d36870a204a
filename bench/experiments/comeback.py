"""Catch-up after a long downtime: how long it takes, and the client latency at the other replicas.

The two other replicas have a steady open load. Another one, a closed loop, writes what the replica misses.

The replica that returns has one of the CPUs for itself, as if it were on a machine of its own. All others share
the rest. Choose a steady load that leaves half of that idle.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Final

import click
import trio

from epaxos.bench.harness.cell import READY_WITHIN_S, Progress
from epaxos.bench.harness.cluster import ClusterError, ClusterSpec, LocalCluster, has_executed, local_cluster
from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import PROTOCOL, Flag, flags_of
from epaxos.bench.harness.processors import pin, used_s
from epaxos.bench.load import closed_loop, open_loop
from epaxos.bench.load.closed_loop import ClosedLoad
from epaxos.bench.load.schedule import Arrival, Shape, draw
from epaxos.bench.load.tally import Tally, percentile
from epaxos.protocols.registry import DEFAULT_PROTOCOL
from epaxos.runtime import system
from epaxos.runtime.unix import os
from epaxos.terminal.amount import POSITIVE, Amount
from epaxos.terminal.tables import Column, ms, render

OTHERS: Final = ("r1", "r2")
AWAY: Final = "r3"
STEADY_CLIENTS: Final = 10
"""The clients of the steady load at each replica."""
MISSED_CLIENTS: Final = 12
"""The clients of the closed loop."""
SLICE_S: Final = 1.0
"""The missed commands are counted after each slice of the closed loop."""
START_IN_S: Final = 2.0
"""The time before the first command is due. Connections are opened in it, and the commands are put in order."""
LAST_REPLIES_S: Final = 1.0
"""The time for the last replies, after a load has ended."""
BACK_WITHIN_S: Final = 300.0
SEED: Final = "1"


@dataclass(frozen=True, kw_only=True)
class ComebackOptions:
    """The settings of the experiment on a long downtime."""

    commands: Annotated[int, Flag("Commands to miss.", click.IntRange(1))] = 1_000_000
    window: Annotated[
        int,
        Flag(
            "Missed commands in flight of each client. With few, the replica misses many small batches.",
            click.IntRange(1, 10_000),
        ),
    ] = 250
    rate: Annotated[float, Flag("Commands per second of the steady load at each other replica.", POSITIVE)] = 100.0
    seconds: Annotated[float, Flag("Length of each period except the catch-up.", Amount(1))] = 20.0
    snapshot: Annotated[bool, Flag("Compact the log, so that the replica must fetch a snapshot.")] = False
    protocol: Annotated[str, PROTOCOL] = DEFAULT_PROTOCOL

    @property
    def limits(self) -> dict[str, int]:
        """The limits of the replicas."""
        return {"checkpoint_bytes": 1 << 18, "log_bytes": 0, "away_bytes": 0} if self.snapshot else {}


@dataclass(frozen=True, kw_only=True)
class Period:
    """The measurements at the two replicas that stayed up, in one part of the run."""

    seconds: float
    failed: int
    """The commands that were due and had no result."""
    per_s: float
    """Answers a second."""
    p50_us: int | None
    p99_us: int | None
    others_share: float
    """The share of one processor that each of the two others took."""


@dataclass(frozen=True, kw_only=True)
class ComebackResult:
    """A whole run."""

    options: ComebackOptions
    missed: int
    """The commands that the others executed while the replica was down."""
    fetched: bool
    """True if it fetched a snapshot, and not only records."""
    back_s: float
    """From the start of its process until it had executed them."""
    busy_share: float
    """The share of their CPUs that the others and the load took before."""
    periods: dict[str, Period]


async def run_comeback(options: ComebackOptions, progress: Progress = lambda text: None) -> ComebackResult:
    """Stop one of three replicas, let it miss commands, and start it again.

    Raises ClusterError if a replica ends, or if the one that comes back does not catch up.
    """
    names = (*OTHERS, AWAY)
    with TemporaryDirectory(prefix="epaxos-comeback-") as directory, _one_kept_free() as own:
        spec = ClusterSpec(names=names, directory=Path(directory), protocol=options.protocol, limits=options.limits)
        async with local_cluster(spec) as cluster:
            pin(cluster.pid(AWAY), own)
            await cluster.wait_ready(within_s=READY_WITHIN_S)
            progress("load, with all replicas")
            async with _steady_load(cluster, options, options.seconds) as before:
                busy_share = await _busy_share(cluster, options.seconds)
                before.end("before")
            had = await cluster.status(AWAY)
            await cluster.stop(AWAY)
            await _miss(cluster, options, had["executed"], progress)
            async with _steady_load(cluster, options, 3 * options.seconds + BACK_WITHIN_S) as later:
                progress(f"load, without {AWAY}")
                await trio.sleep(options.seconds)
                later.end("down")
                progress(f"load, while {AWAY} catches up")
                others, began_s = await cluster.status(OTHERS[0]), trio.current_time()
                await cluster.launch(AWAY)
                pin(cluster.pid(AWAY), own)
                caught_up = partial(has_executed, others)
                await cluster.wait_until(AWAY, caught_up, within_s=BACK_WITHIN_S, what="catch up")
                back_s = trio.current_time() - began_s
                later.end("catching up")
                progress("load, with all replicas again")
                await trio.sleep(options.seconds)
                later.end("after")
            return ComebackResult(
                options=options,
                missed=others["executed"] - had["executed"],
                fetched=(await cluster.status(AWAY))["incarnation"] > had["incarnation"] + 1,
                back_s=back_s,
                busy_share=busy_share,
                periods=before.periods() | later.periods(),
            )


async def _miss(cluster: LocalCluster, options: ComebackOptions, had: int, progress: Progress) -> None:
    """Write what the replica misses. It had executed `had` commands."""
    connects = [partial(cluster.socket_to, name) for name in OTHERS]
    closed = ClosedLoad(clients=MISSED_CLIENTS, window=options.window, seconds=SLICE_S, warmup_s=0.0)
    missed = 0
    while missed < options.commands:
        await trio.to_thread.run_sync(partial(closed_loop.run, connects, closed))
        cluster.check()
        missed = (await cluster.status(OTHERS[0]))["executed"] - had
        progress(f"{AWAY} is down, and missed {missed:,} of {options.commands:,} commands")


@contextmanager
def _one_kept_free() -> Iterator[set[int]]:
    """Yield a processor on which this process, and what it starts, does not run while the block lasts.

    If there is only one, everything runs on it.
    """
    system.demand("this benchmark")
    every = os.sched_getaffinity(0)
    free = {max(every)}
    pin(os.getpid(), every - free or every)
    try:
        yield free
    finally:
        pin(os.getpid(), every)


async def _busy_share(cluster: LocalCluster, seconds: float) -> float:
    """Return the share of their CPUs that the others and this process take in a time."""
    pids = [os.getpid(), *map(cluster.pid, OTHERS)]
    spent_s, began_s = _spent_s(pids), trio.current_time()
    await trio.sleep(seconds)
    return (_spent_s(pids) - spent_s) / (trio.current_time() - began_s) / len(set(os.sched_getaffinity(0)))


def _spent_s(pids: Sequence[int]) -> float:
    """Return the CPU time of these processes. Raises ClusterError if one has ended."""
    spent_s = used_s(pids)
    if spent_s is None:
        raise ClusterError("a process has exited, or /proc does not report its CPU time")
    return spent_s


class _Steady:
    """The steady load, and the periods in which its commands are counted."""

    def __init__(self, plans: dict[str, list[list[Arrival]]], pids: Sequence[int], start_s: float) -> None:
        """`pids` are the processes that get the load."""
        self.tallies = {name: Tally() for name in plans}
        self._due_us = [each.at_us for plan in plans.values() for client in plan for each in client]
        self.start_s = start_s
        self._pids = pids
        self._ends: list[tuple[str, int, float]] = []
        """For each period: its name, when it ended, and the CPU time up to then."""

    def end(self, name: str) -> None:
        """End a period. It began at the end of the one before."""
        self._ends.append((name, round((trio.current_time() - self.start_s) * 1e6), _spent_s(self._pids)))

    def periods(self) -> dict[str, Period]:
        """Return what clients saw in each period."""
        answers = [
            each for tally in self.tallies.values() for each in zip(tally.cold_due_us, tally.cold_us, strict=True)
        ]
        found = {}
        for (_, first_us, before_s), (name, last_us, spent_s) in pairwise(self._ends):
            took_us = sorted(took_us for due_us, took_us in answers if first_us <= due_us < last_us)
            seconds = (last_us - first_us) / 1e6
            found[name] = Period(
                seconds=seconds,
                failed=sum(first_us <= due_us < last_us for due_us in self._due_us) - len(took_us),
                per_s=sum(first_us <= due_us + took_us < last_us for due_us, took_us in answers) / seconds,
                p50_us=percentile(took_us, 0.5),
                p99_us=percentile(took_us, 0.99),
                others_share=(spent_s - before_s) / seconds / len(self._pids),
            )
        return found


@asynccontextmanager
async def _steady_load(cluster: LocalCluster, options: ComebackOptions, seconds: float) -> AsyncIterator[_Steady]:
    """Load the two others for as long as the block lasts, and at most for a time. Then wait for the last replies."""
    shape = Shape(clients=STEADY_CLIENTS, rate_per_s=options.rate / STEADY_CLIENTS, duration_s=seconds)
    plans = {name: draw(shape, name, SEED) for name in OTHERS}
    steady = _Steady(plans, [cluster.pid(name) for name in OTHERS], trio.current_time() + START_IN_S)
    places = [open_loop.Site(partial(cluster.socket_to, name), plans[name], steady.tallies[name]) for name in OTHERS]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(open_loop.run, places, shape, start_s=steady.start_s))
        await trio.sleep_until(steady.start_s)
        steady.end("connecting")
        yield steady
        await trio.sleep(LAST_REPLIES_S)
        nursery.cancel_scope.cancel()


def as_table(result: ComebackResult) -> str:
    """Return the result as text."""
    options = result.options
    rows = [
        [
            name,
            f"{each.seconds:.1f}",
            f"{each.per_s:.0f}",
            str(each.failed),
            ms(each.p50_us),
            ms(each.p99_us),
            f"{each.others_share:.0%}",
        ]
        for name, each in result.periods.items()
    ]
    columns = [
        Column("", right=False),
        *map(Column, ("s", "answers\n/s", "failed", "p50\nms", "p99\nms", "CPU\nof each")),
    ]
    return "\n".join(
        [
            f"three replicas ({options.protocol}); one is down, the others get {options.rate:g} commands/s each",
            "",
            render(columns, rows),
            "",
            f"{result.missed:,} commands missed, and executed {result.back_s:.1f} s after the start of the process,"
            f" from {'a snapshot' if result.fetched else 'records'}",
            f"before, the others and their clients took {result.busy_share:.0%} of their CPUs",
        ]
    )


@click.command()
@flags_of(ComebackOptions)
def comeback(**chosen: Any) -> ComebackOptions:
    """Measure client latency while a replica catches up after a long downtime.

    One of three replicas is stopped, misses commands and is restarted. The others have a steady load all the time.

    \b
    Example: epaxos bench comeback --commands 100000 --seconds 5
    """
    return ComebackOptions(**chosen)


EXPERIMENT: Final = Experiment("comeback", comeback, run_comeback, as_table)
