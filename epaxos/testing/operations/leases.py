"""Local reads in a part of the seeds: the list is leased from the start, and holders are frozen between the steps.

The clients of such a seed also read at every replica, through all other steps. The choices here have a generator of
their own, so a seed takes the same steps with and without leases.
"""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Final

import trio

from epaxos.runtime.clock import now_us
from epaxos.terminal.console import EXIT_DONE
from epaxos.testing.operations.ledger import Violation
from epaxos.testing.operations.world import World

SHARE: Final = 0.3
"""The share of the seeds with local reads."""


async def turn_on(world: World, rng: Random) -> None:
    """Lease the list or all keys, at every voter or at some."""
    names = world.cluster.names
    holders = rng.choice([(), (), ("--at", ",".join(rng.sample(names, rng.randint(1, len(names)))))])
    world.tell("-- read locally")
    command = await world.run("local-reads", "add", rng.choice(["list", ""]), *holders)
    if command.code != EXIT_DONE:
        raise Violation(f"a sound cluster does not turn local reads on: {command.last_words}")
    world.reads_locally = True


async def freeze_holder(world: World, rng: Random) -> None:
    """Freeze a voter and cut it off while the others write. Then thaw it, and read there before its links return."""
    cluster = world.cluster
    if not world.is_sound:
        return
    host = rng.choice(cluster.voters)
    others = [each for each in cluster.hosts if each is not host]
    if host not in world.clients or not cluster.has_quorum(others):
        return
    read = partial(cluster.ledger.read, world.clients[host], host)
    await read()
    seconds = rng.choice([0.3, 1.5, 3])
    world.tell(f"-- {host} is frozen for {seconds} s, and cut off")
    host.frozen_until_us = now_us() + round(seconds * 1e6)
    for other in others:
        world.network.path(host, other).is_silent = world.network.path(other, host).is_silent = True
    with trio.move_on_after(seconds):
        await world.writes(rng.choice([each for each in cluster.voters if each is not host]))
    with trio.move_on_at(host.frozen_until_us / 1e6 + 0.2):
        await read()
    await trio.sleep_until(host.frozen_until_us / 1e6)
    for other in others:
        world.network.mend(host, other)
    for voter in cluster.voters:
        await world.must(partial(world.writes, voter), f"a voter does not serve after a thaw: {voter}")
