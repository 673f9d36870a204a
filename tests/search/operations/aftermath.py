"""The end of a seed. Once all faults are healed, the data must be whole, and everything that is on must work again."""

from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio

from epaxos.client.link import encode
from epaxos.errors import EpaxosError
from epaxos.runtime.terminal.console import EXIT_DONE
from epaxos.testing.virtual.links import disagreements
from tests.search.operations import backups, changes, faults, findings, health, keys, leases
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import READ, Violation
from tests.search.operations.world import PASSWORD, WITHIN_S, Feature, World

AGE_MAX_MS: Final = 3_000
"""The age of a stale read in a healthy cluster is about a second."""
_BURSTS: Final = 18
_BURST_COMMANDS: Final = 20


async def finish(world: World) -> None:
    """Repair and check the cluster. Without a quorum of disks, check `recover` instead."""
    cluster = world.cluster
    if not cluster.has_quorum(cluster.hosts):
        await world.stop(*cluster.hosts)
        await backups.recover(world, cluster.hosts)
        return
    await faults.repair(world)
    await faults.undo_where_advised(world)
    await world.must(world.server, "a repaired cluster does not serve")
    await world.must(partial(is_settled, world), "a repaired cluster cannot be settled")
    for host in cluster.voters:
        await world.must(partial(_has_all, world, host), f"a voter of a repaired cluster does not serve: {host}")
    world.is_calm = True
    if not world.is_healthy and changes.waiting_learners(world):
        await changes.replace(world)
    await leases.compare(world)
    if Feature.OBJECT not in world.features:
        for host in cluster.voters:
            await world.must(partial(_is_fresh, world, host), f"the age of stale reads stays unknown or high: {host}")
        for name, (_, password) in world.users.items():
            await findings.check_login(world, world.rng.choice(cluster.voters), name, password)
    if world.is_healthy:
        await _must_agree(world)
        await leases.must_be_local(world)
        if Feature.ROUNDS in world.features and len(cluster.voters) > 1:
            host = world.rng.choice(cluster.voters)
            await world.must(partial(_has_rounds, world, host), f"near replicas do not batch in rounds: {host}")
        await backups.back_up(world)
    await health.ask(world)


async def _must_agree(world: World) -> None:
    """Return once both ends of each link between voters agree on all that they announce."""
    deadline_s = trio.current_time() + WITHIN_S
    processes = [host.replica for host in world.cluster.voters if host.replica is not None]
    while found := disagreements([each.driver for each in processes if each.driver is not None]):
        if trio.current_time() > deadline_s:
            raise Violation(f"the ends of a link disagree at rest: {found[0]}")
        await trio.sleep(0.3)


async def is_settled(world: World) -> bool:
    """Decide a pending change, and tell the model. Return False if that has failed."""
    command = await world.run("members", "--settle")
    if command.code == EXIT_DONE:
        world.cluster.confirm(command.result)
    elif "add a current member to the file" in command.last_words:  # all hosts of the file have been switched off
        world.list_hosts()
    return command.code == EXIT_DONE


async def _has_all(world: World, host: Host) -> bool:
    """Check the data at a host. Return False if it does not answer."""
    cluster = world.cluster
    due = dict(cluster.ledger.acknowledged)
    try:
        items = await (client := world.clients[host]).execute(*READ)
        if cluster.shelf is not None:
            await keys.compare(client, cluster.shelf, "at the end")
    except EpaxosError, KeyError:
        return False
    cluster.ledger.check(str(host), [item.decode() for item in items], due)
    await cluster.ledger.try_lock(client, host)
    cluster.stateless.discard(host.disk)
    return True


async def _is_fresh(world: World, host: Host) -> bool:
    """True if a stale read reports a small age. Raises Violation if it lacks a write that is older than that."""
    with suppress(EpaxosError, KeyError):
        asked_s = trio.current_time()
        age_ms, length = await world.clients[host].execute("EPAXOS", "STALE", "LLEN", "list")
        if age_ms is not None and length < world.cluster.ledger.length_at(asked_s - age_ms / 1e3):
            raise Violation(f"a stale read is older than it says: {length} items after {age_ms} ms, at {host}")
        return age_ms is not None and age_ms <= AGE_MAX_MS
    return False


async def _has_rounds(world: World, host: Host) -> bool:
    """True if bursts of commands share their batches. Without rounds, each burst has its own."""

    async def batches() -> Any:
        return (await world.status(host))["groups"]["count"]

    with suppress(KeyError, OSError, trio.BrokenResourceError):
        before = await batches()
        async with await trio.open_tcp_stream(*host.client) as stream:
            await stream.send_all(encode(("AUTH", PASSWORD)) * world.has_password)
            for burst in range(_BURSTS):
                await stream.send_all(encode(("SET", f"crowd{burst}", "")) * _BURST_COMMANDS)
                await trio.sleep(0.005)
            await trio.sleep(0.5)
        world.tell(f"  {_BURSTS} bursts took {(taken := await batches() - before)} batches")
        return bool(0 < taken <= _BURSTS * 2 // 3)
    return False
