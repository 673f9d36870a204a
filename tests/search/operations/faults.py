"""The faults of machines and the mistakes of operators, and their repair.

Each one stays within what the manual promises to survive or to detect.
"""

import shutil
from collections.abc import Callable
from functools import partial

import trio

from tests.search.operations.connection import Socket
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import Violation
from tests.search.operations.world import Feature, World

# ------------------------------------------------------------------------------------------------------- lasting faults


def fill_disk(world: World, host: Host) -> None:
    """Leave less room than the reserve."""
    host.drive.free_bytes = 10_000_000
    world.trouble("full disk", [host], partial(setattr, host.drive, "free_bytes", None))


def hang_disk(world: World, host: Host) -> None:
    """Let no sync return."""
    host.drive.stick()
    world.trouble("hung disk", [host], host.drive.release)


def fill_memory(world: World, host: Host) -> None:
    """Put the replica above its memory limit. An embedded one has none."""
    if Feature.OBJECT in world.features:
        return
    host.is_memory_full = True
    world.trouble("full memory", [host], partial(setattr, host, "is_memory_full", False))


def set_clock(world: World, host: Host) -> None:
    """Set a clock wrong by an hour, if the others outvote it."""
    is_outvoted = all(len(shape.voters) >= 3 or host.disk not in shape.disks for shape in world.cluster.shapes)
    if is_outvoted and all(each.kind != "wrong clock" for each in world.troubles):
        world.trouble("wrong clock", [host], partial(setattr, host, "ahead_s", host.ahead_s))
        host.ahead_s = world.rng.choice([3_600, 3_600, -3_600])


def break_links(world: World, host: Host) -> None:
    """Break the links of a host to one peer or all: both ways or one, loudly or silently."""
    others = [each for each in world.cluster.hosts if each is not host]
    kind = world.rng.choice(["no link", "no calls from the first", "no calls to the first", "silent link"])
    for other in others if world.rng.random() < 0.5 else world.rng.sample(others, min(1, len(others))):
        world.network.path(host, other).stalled |= kind == "silent link"
        if kind in ("no link", "no calls from the first"):
            world.network.block(host, other)
        if kind in ("no link", "no calls to the first"):
            world.network.block(other, host)
        world.trouble(kind, [host, other], partial(world.network.heal, host, other))


def lose_ends(world: World, host: Host) -> None:
    """Make a host's connections half-open. The other end keeps them until it notices, or until the fault heals."""
    for other in [each for each in world.cluster.hosts if each is not host]:
        paths = world.rng.sample([world.network.path(host, other), world.network.path(other, host)], k=2)
        calls = [call for path in paths[: world.rng.randint(1, 2)] for call in path.calls[-1:]]
        for call in calls:
            world.rng.choice([call, call.other]).lose()
        world.trouble("half-open link", [host, other], partial(_reset, calls))


def _reset(calls: list[Socket]) -> None:
    for call in calls:
        call.reset()


def throttle(world: World, host: Host) -> None:
    """Let a host receive so slowly that a snapshot takes many seconds."""
    paths = [world.network.path(each, host) for each in world.cluster.hosts if each is not host]

    def limit(bytes_per_s: int | None) -> None:
        for path in paths:
            path.bytes_per_s = bytes_per_s

    limit(5_000)
    world.trouble("slow links", [host], partial(limit, None))


FAULTS = (fill_disk, hang_disk, fill_memory, set_clock, break_links, lose_ends, throttle)


async def fault(world: World, kind: Callable[[World, Host], None]) -> None:
    """Let a fault of this kind begin at some host. Sometimes it ends, and recurs while the host recovers."""
    if hosts := [host for host in world.cluster.hosts if not world.troubles_of(host)]:
        kind(world, host := world.victim(hosts))
        if world.rng.random() < 0.3:
            await trio.sleep(world.rng.choice([0.1, 1, 3]))
            world.heal(world.troubles_of(host))
            await trio.sleep(world.rng.choice([0.05, 0.2, 1]))
            kind(world, host)


# -------------------------------------------------------------------------------------------- replicas and directories


async def start_again(world: World, host: Host) -> None:
    """Start a stopped replica as always. On an empty directory it gets `--join`, unless it can find its cluster."""
    await world.stop(host)  # a process that was killed may still hold the directory
    if host.has_met or host.identity.get("joined") or host in world.cluster.voters:
        world.start(host)
    elif not world.troubles and await world.server():
        world.start(host)
        await trio.sleep(2)
    else:
        world.start(host, "--join")


async def stop(world: World) -> None:
    """Stop a replica, and leave it off."""
    await world.stop(world.victim(world.cluster.hosts))


async def restart(world: World) -> None:
    """Restart one replica or all. Meanwhile the others may compact their logs."""
    hosts = list(world.cluster.hosts) if world.rng.random() < 0.2 else [world.victim(world.cluster.hosts)]
    await world.stop(*hosts)
    if world.rng.random() < 0.5:
        await checkpoint(world)
    for host in hosts:
        await start_again(world, host)


async def checkpoint(world: World) -> None:
    """Write enough for a snapshot."""
    if host := await world.server():
        world.tell(f"a client writes 80 KB at {host}")
        await world.fill_log(host)
        await trio.sleep(0.5)


async def lose_disk(world: World) -> None:
    """Restart a voter on an empty directory."""
    if voters := world.cluster.voters:
        await world.stop(host := world.victim(voters))
        world.wipe(host)
        await start_again(world, host)


async def wrong_directory(world: World) -> None:
    """Start a voter on an old copy of its directory, or on the directory of another replica. It must refuse."""
    if not world.is_healthy or len(world.cluster.voters) < 2:
        return
    host, other = world.rng.sample(world.cluster.voters, 2)
    source = world.rng.choice([host, host, other])
    await world.stop(source)
    world.tell(f"$ cp -r {source.data} {(copy := world.new_path('copy'))}")
    world.old_copies.append(shutil.copytree(source.data, copy))
    world.start(source)
    await world.must(partial(world.writes, source), f"a restarted voter does not serve: {source}")
    await trio.sleep(1.5)  # every peer calls it within a second, and writes its new incarnation down
    await world.stop(host)
    world.tell(f"$ mv {host.data} aside; cp -r {copy} {host.data}")
    aside = host.data.rename("aside")
    shutil.copytree(copy, host.data)
    refusing = world.start(host)
    refusing.may_fail = True
    with trio.move_on_after(5):
        await refusing.ended.wait()
    if host.is_running:
        raise Violation(f"a replica runs on a wrong directory: {host}")
    world.wipe(host)
    world.tell(f"$ mv aside {host.data}")
    aside.rename(host.data)
    world.start(host)


async def move_disk(world: World) -> None:
    """Move the directory of a voter to a new host. Only the file there has the new addresses."""
    cluster = world.cluster
    if world.is_healthy:
        await world.stop(old := world.rng.choice(cluster.voters))
        new = world.new_host(old.name)
        world.tell(f"$ mv {old.data} {new.data}")
        new.file.write_text(world.config([new if host is old else host for host in cluster.voters], cluster.id))
        old.data.rename(new.data)
        cluster.hosts[cluster.hosts.index(old)] = new
        world.start(new)
        world.list_hosts()
        await trio.sleep(1)


async def reset_state(world: World) -> None:
    """Discard the state of one voter, or carelessly of all. Then the advice is to undo one reset."""
    voters, is_healthy = world.cluster.voters, world.is_healthy
    hosts = voters if world.rng.random() < 0.25 else world.rng.sample(voters, min(1, len(voters)))
    await world.stop(*hosts)
    for host in hosts:
        if (await world.run("reset-state", host.data, "--force")).code == 0:
            world.cluster.stateless.add(host.disk)
    is_undone = len(hosts) > 1 and is_healthy and world.rng.random() < 0.7
    if is_undone:
        await _undo(world, world.rng.choice(hosts))
    for host in hosts:
        world.start(host)
    if is_undone:
        await undo_where_advised(world)


async def _undo(world: World, host: Host) -> None:
    if (await world.run("reset-state", host.data, "--undo")).code == 0:
        world.cluster.stateless.discard(host.disk)


async def undo_where_advised(world: World) -> None:
    """If half of the voters were reset, the others may lack a snapshot for them. Then a waiting one advises an undo."""
    cluster = world.cluster
    waiting = [host for host in cluster.voters if host.disk in cluster.stateless]
    for host in waiting if 2 * len(waiting) >= len(cluster.voters) else ():
        with trio.move_on_after(3):
            await world.must(partial(world.writes, host), f"a replica does not come back after a reset: {host}")
        if "--undo" in (await world.status(host)).get("not_ready_reason", ""):
            await world.stop(host)
            await _undo(world, host)
            world.start(host)


async def repair(world: World) -> None:
    """End all faults, and start all replicas."""
    misconfigured = [host for host in world.cluster.hosts if world.troubles_of(host, "no password")]
    world.heal(world.troubles)
    await world.stop(*misconfigured)
    for host in world.cluster.hosts:
        if not host.is_running:
            await start_again(world, host)
