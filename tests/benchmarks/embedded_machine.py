"""Embedded replicas of a program's own machine, with the default settings, in virtual time.

Such a machine gets its checkpoints by time (`engine/snapshot/comparisons.py`). `VirtualBench` runs only the store,
so this module runs all of `open_replica`. Links have no jitter, and saving the state takes no time.
"""

import random
from collections.abc import Callable, Iterable
from itertools import count, permutations
from typing import Final, NamedTuple
from unittest.mock import patch

import trio

from epaxos.bench.harness.virtual import SECOND_US, SYNC_US
from epaxos.machines.interface import StateMachine
from epaxos.node.config import Config
from epaxos.protocols.registry import spec_of
from epaxos.runtime.clock import now_us
from epaxos.testing.virtual.cluster import open_cluster
from epaxos.topology import Matrix, bounds

IDLE_S: Final = 10
"""The time before the load, in which the cluster gets its fixed quorum or its preferred leader."""
KEYS: Final = 100
"""The keys that each site writes in turn. No other site uses them."""


class Outcome(NamedTuple):
    """The result of one run."""

    checkpoints: int
    took_us: list[tuple[str, int]]
    """The site and the latency of each command, in the order of the replies."""


class _Counters(StateMachine):
    def __init__(self) -> None:
        self._counts: dict[bytes, int] = {}

    def apply(self, command: bytes) -> bytes:
        self._counts[command] = self._counts.get(command, 0) + 1
        return b"OK"

    def save(self) -> Iterable[bytes]:
        return [b"%d %b" % (number, key) for key, number in sorted(self._counts.items())]

    def load(self, chunks: Iterable[bytes]) -> None:
        self._counts = {key: int(number) for number, key in map(bytes.split, chunks)}


def run(
    matrix: Matrix, protocol: str, *, rate_per_s: float, seconds: float, seed: int, progress: Callable[[str], None]
) -> Outcome:
    """Write at every site in an open loop. A leader is at its best site. Raises the error of a command that fails."""
    from trio.testing import MockClock  # it imports pytest, which would slow the start of every benchmark

    # Trio shuffles the tasks of one moment with a generator of its own, and has no public way to seed it.
    with patch.multiple("trio._core._run", _r=random.Random(seed), _ALLOW_DETERMINISTIC_SCHEDULING=True):
        clock = MockClock(autojump_threshold=0)
        return trio.run(_run, matrix, protocol, rate_per_s, seconds, seed, progress, clock=clock)


def _config(matrix: Matrix, protocol: str) -> Config:
    lines = ['cluster = "bench"', f'protocol = "{protocol}"']
    if spec_of(protocol).has_leader:
        lines += ["[leader]", f'preferred = "{bounds.best_leader(matrix).site}"']
    for at, site in enumerate(matrix.sites):
        lines += ["[[replica]]", f'name = "{site}"', f'peer = "r{at}.test:7400"', f'client = "r{at}.test:6379"']
    return Config.parse("\n".join(lines))


async def _run(
    matrix: Matrix, protocol: str, rate_per_s: float, seconds: float, seed: int, progress: Callable[[str], None]
) -> Outcome:
    took_us: list[tuple[str, int]] = []

    async def write(site: str, key: bytes) -> None:
        sent_us = now_us()
        await cluster.replicas[site].propose(key, writes=[key])
        took_us.append((site, now_us() - sent_us))

    async with open_cluster(_config(matrix, protocol), _Counters, seed=seed) as cluster:
        for a, b in permutations(matrix.sites, 2):
            cluster.network.wire(a, b).delay_us = matrix.one_way_us(a, b)
        for disk in cluster.disks.values():
            disk.sync_us = SYNC_US
        await cluster.start()
        await trio.sleep(IDLE_S)
        rng, began_us, numbers = random.Random(seed), now_us(), {site: count() for site in matrix.sites}
        async with trio.open_nursery() as writes:
            while (passed_s := (now_us() - began_us) / SECOND_US) < seconds:
                progress(f"{protocol}: {passed_s:.0f} s")
                site = rng.choice(matrix.sites)
                writes.start_soon(write, site, b"%03d/%012d" % (matrix.index(site), next(numbers[site]) % KEYS))
                await trio.sleep(rng.expovariate(rate_per_s * len(matrix.sites)))
        checkpoints = cluster.replicas[matrix.sites[0]].status()["checkpoints"]["executed"]
    return Outcome(checkpoints, took_us)
