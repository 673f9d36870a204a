"""Backup, recover and restore. A file must have the writes that its command promises, and a restore all of the file."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import trio

from epaxos.protocols.registry import PROTOCOLS
from epaxos.terminal.console import EXIT_DONE
from epaxos.testing.operations import mishaps
from epaxos.testing.operations.accidents import accident
from epaxos.testing.operations.cluster import Cluster
from epaxos.testing.operations.hosts import Host, Process
from epaxos.testing.operations.ledger import DAMAGE, READ, Ledger, Violation
from epaxos.testing.operations.world import FILE, World


async def back_up(world: World) -> None:
    """Take a backup, sometimes with an accident."""
    ledger, path, has_accident = world.cluster.ledger, world.new_path("backup"), world.rng.random() < 0.25
    is_due = world.is_sound and not has_accident and all([await world.writes(host) for host in world.cluster.voters])
    due = dict(ledger.acknowledged)
    commands: list[Process] = []
    with accident(world, commands) if has_accident else nullcontext():
        command = await world.run("backup", path, on=commands.append)
    if command.code and path.exists():
        raise Violation("a failed backup has left its file")
    if path.exists():
        ledger.check("the backup", items := await _read(world, path, *READ), due)
        world.backups.append((path, items))
    elif is_due or command.code == EXIT_DONE:
        raise Violation(f"a sound cluster gives no backup: {command.last_words}")


async def _read(world: World, path: Path, *words: str) -> Any:
    command = await world.run("do", "--from", path, *words)
    if command.code != EXIT_DONE:
        raise Violation(f"a backup cannot be read: {command.last_words}")
    return command.result


async def disaster(world: World) -> None:
    """Lose some disks, recover from the others, and restore the result."""
    cluster = world.cluster
    await world.stop(*cluster.hosts)
    world.mend(world.troubles)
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
            raise Violation(f"recover refuses a quorum of sound directories: {command.last_words}")
        return
    report, items = command.result, await _read(world, path, *READ)
    world.tell(f"  {len(items)} items, quorum: {report['quorum']}, complete: {report['complete']}")
    if is_due and not report["complete"]:
        raise Violation("recover calls a quorum of sound directories incomplete")
    has_old_copy = any(each in world.old_copies for each in wrong)  # it shows only if a survivor has seen more
    if report["complete"] and not has_old_copy:
        cluster.ledger.check("a recovery that is called complete", items, due, is_ordered=report["quorum"])
    is_named = report["diverged"] or report["disputed"] or not report["complete"]
    if is_damaged and not is_named and await _read(world, path, "EXISTS", DAMAGE):
        raise Violation("recover passes a damaged state on, and does not name the dispute")
    if len(paths) > 1:
        other = await world.run("recover", *reversed(paths), "--yes", "--out", again)
        if other.code or (other.result["complete"], await _read(world, again, *READ)) != (report["complete"], items):
            raise Violation("the result of recover depends on the order of its arguments")
    if not (wrong or is_damaged):
        world.backups.append((path, items))


async def restore(world: World) -> None:
    """Begin a new cluster from the last backup, on the same hosts or on new ones."""
    if not world.backups:
        await back_up(world)
    if not world.backups:
        return
    old, (path, items) = world.cluster, world.backups[-1]
    world.mend(world.troubles)
    world.protocol = world.rng.choice(list(PROTOCOLS))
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
    cluster = world.cluster = Cluster(Ledger(f"{data}.", items), list(hosts), command.result["cluster_id"])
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
    await mishaps.repair(world)
    for host in hosts:
        await world.must(partial(world.writes, host), f"a restored cluster does not serve: at {host}")
    cluster.begin(world.protocol)
