"""One closed-loop load on a system of real processes.

For each load the system starts on empty data, and is stopped afterwards: the heap that one load leaves behind can halve
the cost of the next.
"""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import trio

from epaxos.bench.harness import processors
from epaxos.bench.harness.contenders import Running, System
from epaxos.bench.load.closed_loop import GET, Closed, ClosedLoad

WARMUP_S: Final = 0.5
REPLICAS_MAX: Final = 13


class Measured(NamedTuple):
    """The outcome of one load. The costs include the warm-up, and are None if the system does not tell them."""

    closed: Closed
    compiled: str | None
    """The system's description of its own build."""
    cpu_us: float | None
    """The CPU time of all replicas for each command."""
    syncs: float | None
    """The number of syncs of all disks for each command."""
    link_bytes: float | None
    """The bytes between replicas for each command."""


def warmup_s(seconds: float) -> float:
    """Return the time under load before a measured time of this length."""
    return min(WARMUP_S, seconds / 4)


async def run_load(system: System, replicas: int, load: ClosedLoad) -> Measured:
    """Start the system, load it, and stop it. Raises ClusterError if it does not start, or ends."""
    with TemporaryDirectory(prefix="epaxos-bench-") as directory:
        async with system.started(replicas, Path(directory)) as running:
            if load.command == GET:
                await _fill(running, load.shared_keys)
            before_bytes = await running.link_bytes()
            before_syncs, before_s = await running.syncs(), processors.used_s(running.pids)
            closed = await running.load(load)
            after_s, after_syncs = processors.used_s(running.pids), await running.syncs()
            return Measured(
                closed=closed,
                compiled=running.compiled,
                cpu_us=_each(closed, before_s, after_s, 1e6),
                syncs=_each(closed, before_syncs, after_syncs),
                link_bytes=_each(closed, before_bytes, await running.link_bytes()),
            )


async def _fill(running: Running, keys: int) -> None:
    """Write the keys that a load of GET reads."""
    await running.load(ClosedLoad(clients=15, window=200, shared_keys=keys, seconds=0.2, warmup_s=warmup_s(0.2)))
    await trio.sleep(WARMUP_S)  # the last of these writes are still in flight


def _each(closed: Closed, before: float | None, after: float | None, unit: float = 1.0) -> float | None:
    """Return the growth of a counter for each command."""
    if before is None or after is None or not closed.all_answered:
        return None
    return unit * (after - before) / closed.all_answered
