"""The load `contention`: a key turns hot and cools again, while the operator restarts replicas and changes members.

The sites stand so that a hot key wants another fixed quorum than a calm load does. The waits of that choice are
shortened, so the replicas end epochs by themselves in the middle of the operator's steps.
"""

import random
from typing import Final
from unittest.mock import patch

import trio

from epaxos.protocols.epaxos.hot_keys import fixed_quorum
from epaxos.protocols.epaxos.hot_keys.distances import predict
from epaxos.topology import load
from tests.search.operations import aftermath, changes, faults, health
from tests.search.operations.hosts import Host
from tests.search.operations.world import DELAYS_US, Feature, World


async def _remove_and_add(world: World) -> None:
    await changes.remove(world)
    if len(world.cluster.names) < changes.VOTERS_MAX:
        await changes.add(world)


STEPS: Final = {
    "restart": faults.restart,
    "rolling restart": health.restart_if_allowed,
    "remove and add": _remove_and_add,
    "replace": changes.replace,
}
STEPS_A_SEED: Final = 2
_EARTH: Final = load("gcp13")


def _delay_us(one: str, other: str) -> int:
    """Return a third of the real one-way delay, which suits the timeouts of this test."""
    return max(min(DELAYS_US), _EARTH.one_way_us(one, other) // 3)


def _placement(rng: random.Random, n: int) -> list[str]:
    """Draw sites at which the fixed quorum depends on the load."""
    while True:
        sites = rng.sample(_EARTH.sites, n)
        rtt_us = [[2 * _delay_us(a, b) * (a != b) for b in sites] for a in sites]
        if predict(rtt_us, 0).fixed_quorum != predict(rtt_us, 1).fixed_quorum:
            return sites


class Regions(World):
    """A world whose hosts stand at the sites of a matrix."""

    sites: list[str]
    """The site of each host. Further hosts begin again at the first."""

    def new_host(self, name: str = "") -> Host:
        """As `World.new_host`."""
        new = super().new_host(name)
        for other in self.hosts[:-1]:
            delay_us = _delay_us(*(self.sites[(each.number - 1) % len(self.sites)] for each in (new, other)))
            self.network.path(new, other).delay_us = self.network.path(other, new).delay_us = delay_us
        return new


async def play(world: Regions, taken: list[str]) -> None:
    """Run one seed, and add its steps to `taken`."""
    rng = world.rng
    world.protocol = "epaxos"
    world.sites = _placement(rng, rng.choice([5, 5, 5, 7]))
    world.switch_on([Feature.LOCKS] * rng.randrange(2))
    with patch.multiple(fixed_quorum, SURVEY_US=2_000_000, CONFIRM_US=1_000_000, STEADY_US=2_000_000):
        await world.found(len(world.sites))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_come_and_go, world)
            for kind in rng.choices(list(STEPS), k=STEPS_A_SEED):
                await trio.sleep(rng.uniform(1, 5))
                taken.append(kind)
                world.tell(f"-- {kind}")
                await STEPS[kind](world)
            nursery.cancel_scope.cancel()
        world.tell("-- the end")
        await aftermath.finish(world)


async def _come_and_go(world: World) -> None:
    """Let all sites write one key for a few seconds, again and again."""

    async def write(host: Host, until_s: float) -> None:
        while trio.current_time() < until_s:
            if host in world.clients:
                await world.cluster.ledger.append(world.clients[host], host)
            await trio.sleep(0.2 * world.noise.random())

    await trio.sleep(world.noise.uniform(0, 3))
    while True:
        world.tell("-- the key turns hot")
        until_s = trio.current_time() + world.noise.uniform(2, 4)
        async with trio.open_nursery() as nursery:
            for host in world.cluster.hosts:
                nursery.start_soon(write, host, until_s)
        world.tell("-- the key cools")
        await trio.sleep(world.noise.uniform(2, 8))
