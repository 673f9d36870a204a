"""A replica whose memory is damaged: `health` and `recover` must tell, and `reset-state` must bring it back."""

from functools import partial

from epaxos.command import LAST_VERSION, MAX_KEY_BYTES, MAX_PACKED_BYTES, Batch
from epaxos.ids import UNNAMED
from epaxos.kv.parse import items
from epaxos.kv.parse.commands import plan
from epaxos.packing import SECRET_BYTES, pack_commands
from epaxos.runtime.terminal.console import EXIT_DONE
from tests.search.operations import backups, faults
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import DAMAGE, Violation
from tests.search.operations.world import Feature, World


async def damage(world: World) -> None:
    """Change the state of one voter. Its peers outvote it, unless only one of them runs."""
    cluster = world.cluster
    if not world.is_healthy or len(cluster.voters) < 2 or Feature.OBJECT in world.features:
        return
    for each in cluster.voters:
        await world.must(partial(world.writes, each), f"a voter of a healthy cluster does not serve: {each}")
    host, *others = world.rng.sample(cluster.voters, len(cluster.voters))
    absent = others[:1] if len(others) == 2 and world.rng.random() < 0.5 else []
    await world.stop(*absent)
    _add_key(world, host)

    async def is_noticed() -> bool:
        await faults.checkpoint(world)
        return not host.is_running or (host.replica is not None and "states_differ" in host.replica.stderr.getvalue())

    await world.must(is_noticed, f"a damaged state is not noticed: at {host}")
    if (await world.run("health")).code == EXIT_DONE:
        raise Violation("health is green with differing states")
    if world.rng.random() < 0.5:
        await world.stop(*cluster.hosts)
        await backups.recover(world, [host, *(each for each in others if each not in absent)], is_damaged=True)
    await world.stop(host)
    if (command := await world.run("reset-state", host.data, "--force")).code != EXIT_DONE:
        raise Violation(f"a damaged state cannot be reset: {command.last_words}")
    await faults.repair(world)
    await world.must(partial(world.writes, host), f"a replica does not come back after a reset: {host}")
    command = await world.run("do", "EXISTS", DAMAGE, "--config", host.file, "--at", host.name)
    if command.code == EXIT_DONE and command.result:
        raise Violation(f"a damaged state has survived its reset: at {host}")


def _add_key(world: World, host: Host) -> None:
    """Apply a command that bypasses the log."""
    assert host.replica is not None and host.replica.machine is not None
    world.tell(f"damaged memory: {host}")
    command = plan(
        [b"SET", DAMAGE.encode(), b"1"], items.ParseLimits(MAX_KEY_BYTES, MAX_PACKED_BYTES, 1, MAX_PACKED_BYTES)
    )
    assert not isinstance(command, items.Refused | items.Blocking | items.Local | items.Foreign)
    packed = pack_commands(bytes(SECRET_BYTES), [command])
    host.replica.machine.apply_batch(Batch.of(UNNAMED, packed, time_ms=1, version=LAST_VERSION), [1])
    host.replica.may_fail = True
