"""A test of exactly-once sessions: clients increment counters through replicas that are killed in turn.

Every native client increments its own counter and a shared one alternately, and moves to another replica as needed. At
the end the value of a counter lies between the successful increments and those plus the unknown ones.
"""

import itertools
import math
from dataclasses import asdict, dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Final

import click
import trio

import epaxos
from epaxos.bench.harness.cell import READY_WITHIN_S, Progress
from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import PROTOCOL, Flag, flags_of
from epaxos.protocols.registry import DEFAULT_PROTOCOL
from epaxos.runtime.terminal.amount import POSITIVE
from epaxos.runtime.terminal.columns import Column, render

POLL_S: Final = 0.05
SITES: Final = ("A", "B", "C")
SHARED: Final = "shared"


@dataclass(frozen=True, kw_only=True)
class SessionOptions:
    """The length of the load, the interval of the kills, and the number of clients."""

    protocol: Annotated[str, PROTOCOL] = DEFAULT_PROTOCOL
    seconds: Annotated[float, Flag("Time under load.", POSITIVE)] = 60.0
    every_s: Annotated[float, Flag("Seconds between two kills.", POSITIVE, "--every")] = 2.0
    clients: Annotated[int, Flag("Clients of all sites together.", click.IntRange(1, 100))] = 6


@dataclass
class SessionResult:
    """The results of the test of exactly-once sessions."""

    options: SessionOptions
    kills: int = 0
    increments: dict[str, int] = field(default_factory=dict)
    """Counter -> number of successful increments."""
    unknown: dict[str, int] = field(default_factory=dict)
    """Counter -> number of increments whose outcome stayed unknown."""
    rejected: int = 0
    values: dict[str, dict[str, int]] = field(default_factory=dict)
    """Counter -> site -> the value at the end."""

    @property
    def wrong(self) -> list[str]:
        """Return the faults that were found."""
        found = []
        for counter, values in self.values.items():
            least, most = self.increments[counter], self.increments[counter] + self.unknown[counter]
            if len(set(values.values())) != 1 or not all(least <= value <= most for value in values.values()):
                found.append(f"{counter} was incremented {least} to {most} times and is {values}")
        return found


async def run_sessions(options: SessionOptions, progress: Progress = lambda text: None) -> SessionResult:
    """Run the test in a temporary directory."""
    result = SessionResult(options)
    counters = (SHARED, *(f"own:{number}" for number in range(options.clients)))
    result.increments, result.unknown = dict.fromkeys(counters, 0), dict.fromkeys(counters, 0)
    with TemporaryDirectory(prefix="epaxos-sessions-") as directory:
        spec = ClusterSpec(names=SITES, directory=Path(directory), protocol=options.protocol)
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=READY_WITHIN_S)
            progress(f"load and kills for {options.seconds:g} s")
            await _load(cluster, Path(directory) / "cluster.toml", result)
            await cluster.wait_ready(within_s=READY_WITHIN_S)
            await cluster.wait_quiet(within_s=READY_WITHIN_S)
            for counter in counters:
                result.values[counter] = {name: int(await cluster.ask(name, "GET", counter) or 0) for name in SITES}
    return result


async def _load(cluster: LocalCluster, config: Path, result: SessionResult) -> None:
    options = result.options
    async with trio.open_nursery() as nursery:
        ends = trio.Event()
        for number in range(options.clients):
            nursery.start_soon(_client, config, SITES[number % len(SITES)], f"own:{number}", result, ends)
        end_s = trio.current_time() + options.seconds
        for kills in range(math.ceil(options.seconds / options.every_s) - 1):
            before = dict(result.increments)
            await trio.sleep(options.every_s)
            await _incremented_since(before, result)
            victim = SITES[kills % len(SITES)]
            await cluster.kill(victim)
            result.kills += 1
            await cluster.launch(victim)
        await trio.sleep_until(end_s)
        ends.set()


async def _incremented_since(before: dict[str, int], result: SessionResult) -> None:
    """Return when every counter is beyond what it was, or after `READY_WITHIN_S`."""
    with trio.move_on_after(READY_WITHIN_S):
        while True:
            if all(result.increments[counter] > value for counter, value in before.items()):
                return
            await trio.sleep(POLL_S)


async def _client(config: Path, near: str, own: str, result: SessionResult, ends: trio.Event) -> None:
    async with epaxos.Client(config, near) as kv:
        for counter in itertools.cycle((own, SHARED)):
            if ends.is_set():
                return
            try:
                await kv.incr(counter)
            except epaxos.Unknown:
                result.unknown[counter] += 1
            except epaxos.Rejected:
                result.rejected += 1
            else:
                result.increments[counter] += 1


def as_table(result: SessionResult) -> str:
    """Return the result as text."""
    rows = [
        (counter, f"{result.increments[counter]}", f"{result.unknown[counter]}", " ".join(map(str, values.values())))
        for counter, values in result.values.items()
    ]
    columns = [Column("counter"), Column("increments"), Column("unknown"), Column(f"value at {' '.join(SITES)}")]
    options = result.options
    lines = [
        f"{options.protocol}: {options.clients} clients for {options.seconds:g} s, {result.kills} kills, one every"
        f" {options.every_s:g} s; {result.rejected} increments were rejected",
        render(columns, rows),
        *(result.wrong or ["every counter is exact"]),
    ]
    return "\n".join(lines)


def to_json(result: SessionResult) -> dict[str, Any]:
    """Return the result as plain values."""
    return asdict(result) | {"wrong": result.wrong}


@click.command()
@flags_of(SessionOptions)
def sessions(**chosen: Any) -> SessionOptions:
    """Increment counters through three replicas that are killed in turn with -9. Every counter must be exact.

    \b
    Example: python -m tests.benchmarks sessions --seconds 20
    """
    return SessionOptions(**chosen)


EXPERIMENT: Final = Experiment("sessions", sessions, run_sessions, as_table, to_json)
