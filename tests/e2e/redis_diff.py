"""The long comparison with Redis: `python -m tests.search redis [--commands N] [--replicas 1,5] [--seed S]`.

First one replica and Redis share a clock that the test moves, so that ends of keys pass. Then each has its own.
"""

import argparse
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from tests.conftest import WITHIN_S
from tests.e2e.redis_clock import SharedClock
from tests.e2e.redis_compare import Comparison, Unequal, run_corpus, run_random
from tests.e2e.redis_pair import redis_server

ROUND = 5_000
"""Commands from one seed; then the next seed goes on with what the keys hold."""


async def compare(replicas: int, commands: int, seed: int) -> None:
    """So many commands to a cluster of that size, its replicas in turn. Raises Unequal."""
    names = [f"R{i}" for i in range(replicas)]
    with TemporaryDirectory() as folder:
        async with local_cluster(ClusterSpec(names=names, directory=Path(folder))) as running:
            await running.wait_ready(within_s=WITHIN_S)
            with redis_server(Path(folder)) as port:
                ports = [running.port(names[i % replicas]) for i in range(max(replicas, 3))]
                await trio.to_thread.run_sync(_compare, ports, port, commands, seed, f"{replicas} replica(s)")


@asynccontextmanager
async def one_clock() -> AsyncIterator[Comparison]:
    """One replica and Redis, with a clock that moves whenever they are asked."""
    with TemporaryDirectory() as name:
        folder = Path(name)
        clock = SharedClock(folder)
        program = (*clock.command, sys.executable, "-m", "epaxos")
        async with local_cluster(ClusterSpec(names=("CA",), directory=folder, program=program)) as running:
            await running.wait_ready(within_s=WITHIN_S)
            with (
                redis_server(folder, behind=clock.command) as port,
                Comparison([running.port("CA")] * 3, port, clock) as comparison,
            ):
                yield comparison


async def compare_lifetimes(commands: int, seed: int) -> None:
    """So many commands to one replica, which has the same clock as Redis. Raises Unequal."""
    async with one_clock() as comparison:
        await trio.to_thread.run_sync(_run, comparison, commands, seed, "one clock")


def _compare(ours: list[int], theirs: int, commands: int, seed: int, title: str) -> None:
    with Comparison(ours[:1] * 2, theirs) as comparison:  # subscribers are counted where they are
        run_corpus(comparison)
    with Comparison(ours, theirs) as comparison:
        _run(comparison, commands, seed, title)


def _run(comparison: Comparison, commands: int, seed: int, title: str) -> None:
    while comparison.commands < commands:
        run_random(comparison, seed, min(ROUND, commands - comparison.commands))
        seed += 1
        met = ", ".join(f"{name} {count}" for name, count in sorted(comparison.seen.items()))
        print(f"{title}: {comparison.commands} commands equal, but for {met}", file=sys.stderr, flush=True)


def main() -> None:
    """Exits with 1 and the history of the first reply that differs."""
    options = argparse.ArgumentParser("python -m tests.search redis", description=__doc__)
    options.add_argument("--commands", type=int, default=200_000, help="for each comparison")
    options.add_argument("--replicas", default="1,5", help="sizes of clusters, one after the other")
    options.add_argument("--seed", type=int, default=1000)
    chosen = options.parse_args()
    try:
        trio.run(compare_lifetimes, chosen.commands, chosen.seed)
        for replicas in chosen.replicas.split(","):
            trio.run(compare, int(replicas), chosen.commands, chosen.seed)
    except Unequal as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
