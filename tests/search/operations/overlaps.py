"""Operations in the middle of slow work: while a replica writes a snapshot, fetches one, or compacts its log."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio

from tests.search.operations import changes, faults
from tests.search.operations.hosts import Host
from tests.search.operations.world import World

WORKS: Final = ("snapshot", "compaction", "fetch")
_SLOW_SYNC_US: Final = 400_000
_BEGINS_WITHIN_S: Final = 10


async def _restart_twice(world: World, host: Host) -> None:
    await faults.start_again(world, host)
    await trio.sleep(world.rng.choice([0.1, 0.5, 2]))
    await faults.start_again(world, host)


async def _restart_the_others(world: World, host: Host) -> None:
    await world.stop(*(others := [each for each in world.cluster.hosts if each is not host]))
    for other in others:
        await faults.start_again(world, other)


async def _lose_ends(world: World, host: Host) -> None:
    faults.lose_ends(world, host)
    await trio.sleep(3)


ACTIONS: Final[dict[str, Callable[[World, Host], Awaitable[None]]]] = {
    "restart it twice": _restart_twice,
    "restart the others": _restart_the_others,
    "lose its connections": _lose_ends,
    "remove a voter": lambda world, _: changes.remove(world),
    "replace a voter": lambda world, _: changes.replace(world),
    "switch the protocol": lambda world, _: changes.switch(world),
}


async def interrupt(world: World, work: str = "", action: str = "") -> bool:
    """Begin slow work at a voter, and act meanwhile. Return False if the work has not begun."""
    work, action = work or world.rng.choice(WORKS), action or world.rng.choice(list(ACTIONS))
    if not world.is_healthy or (work == "fetch" and (world.retains_log or len(world.cluster.voters) < 3)):
        return False
    host = world.victim(world.cluster.voters)
    if work == "fetch":
        await world.stop(host)
        for _ in range(3):
            await faults.checkpoint(world)
        faults.throttle(world, host)
        world.start(host)
    else:
        world.trouble("slow disk", [host], partial(setattr, host.drive, "sync_us", host.drive.sync_us))
        host.drive.sync_us = _SLOW_SYNC_US
    with trio.move_on_after(_BEGINS_WITHIN_S) as waiting:
        async with trio.open_nursery() as nursery:
            for _ in range(2 * (work != "fetch")):
                nursery.start_soon(world.fill_log, world.rng.choice(world.cluster.voters))
            await _until_begun(work, host)
            nursery.cancel_scope.cancel()
    if not waiting.cancelled_caught:
        world.tell(f"-- during a {work} at {host}: {action}")
        world.troubled_s = 0  # nobody waits until the replicas have noticed
        await ACTIONS[action](world, host)
    world.heal(world.troubles_of(host))
    return not waiting.cancelled_caught


async def _until_begun(work: str, host: Host) -> None:
    """A snapshot or a compaction has begun when the engine has made it, and the slow disk has yet to store it."""
    first = None
    while True:
        if host.replica is not None and (driver := host.replica.driver) is not None:
            status = driver.engine.snapshots.status()
            value = status[{"snapshot": "executed", "compaction": "compacted", "fetch": "fetch_bytes"}[work]]
            first = value if first is None and work != "fetch" else first
            if value and value != first:
                return
        await trio.sleep(0.05)
