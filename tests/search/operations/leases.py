"""Local reads: changes of the lease table, holders that are frozen, and the return of every leaseholder at the end."""

from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Final

import trio

from epaxos.errors import EpaxosError
from epaxos.runtime.clock import now_us
from epaxos.runtime.terminal.console import EXIT_DONE
from tests.search.operations.accidents import accident
from tests.search.operations.changes import is_refused
from tests.search.operations.cluster import Table
from tests.search.operations.hosts import Host, Process
from tests.search.operations.ledger import Violation
from tests.search.operations.world import Feature, World

RETURN_S: Final = 120
"""How long a holder in a healthy cluster may take to read locally again."""
_HAS_OR_ASKS: Final = ("leased", "idle", "expired", "not_holder")
"""The states of a replica that has a lease, has asked for one, or has not entered the epoch yet."""
_PREFIXES: Final = ("list", "list", "", "keys", "lock")


async def change(world: World, *, is_first: bool = False) -> None:
    """Lease a prefix at every voter or at some, or remove one."""
    cluster, rng = world.cluster, world.rng
    if Feature.LOCAL_READS not in world.features:
        return
    prefix, has_accident = (
        rng.choice(_PREFIXES[:3] if is_first else _PREFIXES),
        world.has_accident(0.2 * (not is_first)),
    )
    holders = rng.choice([(), (), tuple(rng.sample(cluster.names, rng.randint(1, len(cluster.names))))])
    is_removal, is_dry = prefix in cluster.tables[0] and rng.random() < 0.5, not is_first and rng.random() < 0.15
    words = ["remove", prefix] if is_removal else ["add", prefix, *(("--at", ",".join(holders)) if holders else ())]
    words += ["--lease-ms", "400"] * (not is_removal and rng.random() < 0.6)  # such a leaseholder returns sooner
    is_due = world.is_healthy and not has_accident and all([await world.writes(host) for host in cluster.voters])
    commands: list[Process] = []
    with accident(world, commands) if has_accident else nullcontext():
        command = await world.run("local-reads", *words, *["--dry-run"] * is_dry, on=commands.append)
    if is_due and command.code != EXIT_DONE:
        raise Violation(f"a healthy cluster does not change its local reads: {command.last_words}")
    if is_dry or is_refused(command):
        return
    others = [{name: held for name, held in table.items() if name != prefix} for table in cluster.tables]
    following = [table if is_removal else table | {prefix: holders} for table in others]
    cluster.tables = following if command.code == EXIT_DONE else [*cluster.tables, *following]
    if command.code == EXIT_DONE and world.is_healthy:
        _confirm(world, command.result)


async def compare(world: World) -> None:
    """Check the lease table of a cluster without a pending change."""
    if (command := await world.run("local-reads")).code == EXIT_DONE:
        _confirm(world, command.result)


def _confirm(world: World, printed: Any) -> None:
    cluster = world.cluster
    shown = {row["prefix"]: (row["all_voters"], {*row["holders"]}) for row in printed["prefixes"]}

    def fits(table: Table) -> bool:
        return shown == {
            name: (not held, {*(held or cluster.names)} & {*cluster.names}) for name, held in table.items()
        }

    if len(cluster.shapes) == 1:
        if not (fitting := list(filter(fits, cluster.tables))):
            raise Violation(f"the lease table contradicts the reported outcomes: {shown}, not {cluster.tables}")
        cluster.tables = fitting[:1]


async def must_be_local(world: World) -> None:
    """Return when every leaseholder reads locally. While one has no lease, `health` must not be green."""

    async def is_local(host: Host, key: str) -> bool:
        with suppress(EpaxosError, KeyError, TypeError):
            before = (await world.status(host))["local_reads"]
            await world.clients[host].execute("LLEN", key)
            if (await world.status(host))["local_reads"]["local_reads"] > before["local_reads"]:
                return True
            if before["state"] not in _HAS_OR_ASKS and (await world.run("health")).code == EXIT_DONE:
                after = (await world.status(host))["local_reads"]
                if after["state"] == before["state"]:
                    raise Violation(f"health is green although a leaseholder has no lease: {host} is {after['state']}")
        return False

    deadline_s = trio.current_time() + RETURN_S
    for prefix, holders in world.cluster.tables[0].items():
        for host in world.cluster.voters:
            if host.name in holders or not holders:
                complaint = f"a leaseholder does not read locally again: {host}, after {RETURN_S} s"
                await world.must(partial(is_local, host, f"{prefix}:"), complaint, deadline_s - trio.current_time())


async def freeze_holder(world: World) -> None:
    """Freeze a voter and cut it off while the others write. Then thaw it, and read there before its links return."""
    cluster, rng = world.cluster, world.rng
    if not world.is_healthy or Feature.LOCAL_READS not in world.features:
        return
    host = rng.choice(cluster.voters)
    others = [each for each in cluster.hosts if each is not host]
    if host not in world.clients or not cluster.has_quorum(others):
        return
    async with world.client(host, cluster) as client:  # at the shared client, the read would wait behind a write
        read = partial(cluster.ledger.read, client, host)
        await read()
        seconds = rng.choice([0.3, 1.5, 3])
        world.tell(f"-- {host} is frozen for {seconds} s, and cut off")
        host.frozen_until_us = now_us() + round(seconds * 1e6)
        for other in others:
            world.network.path(host, other).stalled = world.network.path(other, host).stalled = True
        with trio.move_on_after(seconds):
            await world.writes(rng.choice([each for each in cluster.voters if each is not host]))
        with trio.move_on_at(host.frozen_until_us / 1e6 + 0.2):
            await read()
    await trio.sleep_until(host.frozen_until_us / 1e6)
    for other in others:
        world.network.heal(host, other)
    for voter in cluster.voters:
        await world.must(partial(world.writes, voter), f"a voter does not serve after a thaw: {voter}")
