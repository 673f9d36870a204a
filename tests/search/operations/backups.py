"""Backup, recover and restore. A file must have the writes that its command promises, and a restore all of the file."""

import time
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import trio

from epaxos.node.config import Config
from epaxos.protocols.registry import drawn
from epaxos.runtime.terminal.console import EXIT_DONE
from tests.search.operations import faults, objects
from tests.search.operations.accidents import accident
from tests.search.operations.cluster import Cluster
from tests.search.operations.hosts import Host, Process
from tests.search.operations.ledger import DAMAGE, READ, Ledger, Violation
from tests.search.operations.world import FILE, Feature, World


async def back_up(world: World) -> None:
    """Take a backup from any replica or a certain one, into a new file, over an old one or through a link."""
    cluster, rng, has_accident = world.cluster, world.rng, world.has_accident(0.25)
    is_due = world.is_healthy and not has_accident and all([await world.writes(host) for host in cluster.voters])
    path = name = world.new_path("backup")
    if cluster.backup is not None and rng.random() < 0.5:
        path.write_bytes(cluster.backup.read_bytes())
    if rng.random() < 0.3:
        (name := world.new_path("link")).symlink_to(path)
    listed = {(each.name, each.client) for each in Config.load(FILE).replicas}
    hosts = [host for host in cluster.voters if (host.name, host.client) in listed]
    host = next((each for each in hosts if world.troubles_of(each, "wrong clock")), rng.choice([None, *hosts]))
    due, before, commands = dict(cluster.ledger.acknowledged), _contents(path), list[Process]()
    with accident(world, commands) if has_accident else nullcontext():
        command = await world.run("backup", name, *(("--at", host.name) if host else ()), on=commands.append)
    if name != path and not name.is_symlink():
        raise Violation("a backup has replaced a link")
    if command.code and _contents(path) != before:
        raise Violation("a failed backup has changed its file")
    if _contents(path) != before:
        cluster.ledger.check("the backup", items := await _items(world, path), due)
        world.backups.append((path, items))
        cluster.backup = path
    elif is_due or command.code == EXIT_DONE:
        raise Violation(f"a healthy cluster gives no backup: {command.last_words}")
    if host and command.code == EXIT_DONE and (status := await world.status(host)):
        is_outvoted = status["clock_ahead_us"] is not None and len(status["voters"]) >= 3
        if is_outvoted and status["backup_at_s"] > time.time_ns() / 1e9 + 2:
            raise Violation(f"the last backup is from the future, so no alert will miss the next: at {host}")


def _contents(path: Path) -> bytes | None:
    return path.read_bytes() if path.exists() else None


async def _items(world: World, path: Path) -> Any:
    return objects.items_of(path) if Feature.OBJECT in world.features else await _read(world, path, *READ)


async def _read(world: World, path: Path, *words: str) -> Any:
    command = await world.run("do", "--from", path, *words)
    if command.code != EXIT_DONE:
        raise Violation(f"a backup cannot be read: {command.last_words}")
    return command.result


async def disaster(world: World) -> None:
    """Lose some disks, recover from the others, and restore the result."""
    cluster = world.cluster
    await world.stop(*cluster.hosts)
    world.heal(world.troubles)
    lost = world.rng.sample(cluster.hosts, world.rng.randrange(len(cluster.hosts)))
    left = [host for host in cluster.hosts if host not in lost]
    for host in lost:
        world.wipe(host)
    if lost and world.rng.random() < 0.4:
        await _found_second(world, lost)
        await recover(world, left, [host.data for host in lost if host.disk])
    elif world.old_copies and world.rng.random() < 0.7:
        await recover(world, left, [world.rng.choice(world.old_copies)])
    await recover(world, left)
    await restore(world) if world.backups else await world.found(3)


async def _found_second(world: World, hosts: Sequence[Host]) -> None:
    """Let wiped hosts come back with their files. They may found another cluster of the same name."""
    second = Cluster(Ledger("twin"), list(hosts))
    for host in hosts:
        world.start(host, cluster=second).may_fail = True
    await trio.sleep(2)
    await world.stop(*hosts)


async def recover(world: World, hosts: Sequence[Host], wrong: Sequence[Path] = (), *, is_damaged: bool = False) -> None:
    """Recover from the directories of stopped hosts and some `wrong` ones, in two orders. Check the report."""
    cluster, due = world.cluster, world.cluster.ledger.acknowledged
    paths = [*(host.data for host in hosts if host.has_met or host in cluster.voters), *wrong]
    if len(paths) == len(wrong):
        return
    world.rng.shuffle(paths)
    path, again = world.new_path("recovered"), world.new_path("recovered")
    command = await world.run("recover", *paths, "--yes", "--out", path)
    is_due = not (wrong or is_damaged) and cluster.has_quorum(hosts, needs_state=False)
    if command.code != EXIT_DONE:
        if is_due:
            raise Violation(f"recover refuses a quorum of intact directories: {command.last_words}")
        return
    report, items = command.result, await _items(world, path)
    world.tell(f"  {len(items)} items, quorum: {report['quorum']}, complete: {report['complete']}")
    if is_due and not report["complete"]:
        raise Violation("recover calls a quorum of intact directories incomplete")
    has_old_copy = any(each in world.old_copies for each in wrong)  # it shows only if a survivor has seen more
    if report["complete"] and not has_old_copy:
        cluster.ledger.check("a recovery that is called complete", items, due, is_ordered=report["quorum"])
    is_named = report["diverged"] or report["disputed"] or not report["complete"]
    if is_damaged and not is_named and await _read(world, path, "EXISTS", DAMAGE):
        raise Violation("recover passes a damaged state on, and does not name the dispute")
    if len(paths) > 1:
        other = await world.run("recover", *reversed(paths), "--yes", "--out", again)
        if other.code or (other.result["complete"], await _items(world, again)) != (report["complete"], items):
            raise Violation("the result of recover depends on the order of its arguments")
    if len(paths) > 1 and report["complete"] and not (wrong or is_damaged):
        await world.run("recover", world.rng.choice([*paths, *world.old_copies]), "--yes", "--out", again)
        cluster.ledger.check(
            "a backup that a second recovery has replaced", await _items(world, again), due, is_ordered=False
        )
    if not (wrong or is_damaged):
        world.backups.append((path, items))


async def restore(world: World) -> None:
    """Begin a new cluster from the last backup, on the same hosts or on new ones."""
    if not world.backups:
        await back_up(world)
    if not world.backups:
        return
    old, (path, items) = world.cluster, world.backups[-1]
    world.heal(world.troubles)
    world.protocol = world.rng.choice(drawn())
    hosts = (world.rng.random() < 0.6 and old.voters) or [world.new_host() for _ in range(world.rng.choice([1, 3]))]
    first, data = world.rng.choice(hosts), world.new_path("restored")
    FILE.write_text(world.config(hosts, old.id))
    command = await world.run("restore", path, "--as", first.name, "--data", data)
    if command.code != EXIT_DONE:
        raise Violation(f"a backup cannot be restored: {command.last_words}")
    FILE.write_text(command.result["config"])
    if any(host.is_running for host in hosts) and (await world.run("health")).code == EXIT_DONE:
        raise Violation("health is green for a cluster that does not run: the old one answers at its addresses")
    await world.stop(*old.hosts)
    cluster = world.cluster = Cluster(
        Ledger(f"{data}.", items, old.ledger.token), list(hosts), command.result["cluster_id"]
    )
    world.old_copies.clear()
    for host in hosts:
        host.flags = ()
        host.file.write_text(command.result["config"])
        world.wipe(host)
    world.tell(f"$ mv {data} {first.data}")
    data.rename(first.data)
    with accident(world) if world.rng.random() < 0.4 else nullcontext():
        for host in hosts:
            world.start(host)
        await trio.sleep(1)
    await faults.repair(world)
    for host in hosts:
        await world.must(partial(world.writes, host), f"a restored cluster does not serve: at {host}")
    cluster.begin(world.protocol)
