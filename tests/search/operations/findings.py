"""Faults that a replica knows of while it serves. `health` must name each one until its remedy has been applied."""

from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

import trio

from epaxos.client import Client, ResponseError
from epaxos.engine.snapshot.snapshots import MANIFESTS, part_key, read_manifests
from epaxos.errors import EpaxosError
from epaxos.node.config import Config
from epaxos.runtime import system
from epaxos.runtime.terminal.console import EXIT_DONE
from tests.search.operations import faults
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import Violation
from tests.search.operations.world import CONNECTIONS, FILE, Feature, World

_USERS: Final = ("ann", "bob", "eve")
_REPAIR_S: Final = 180
"""The bound on a repair. The pin of an abandoned backup keeps the damaged snapshot for a minute."""


async def _healthy_voter(world: World) -> Host | None:
    """Return a voter, once all of a healthy cluster serve."""
    if not world.is_healthy:
        return None
    for host in world.cluster.voters:
        await world.must(partial(world.writes, host), f"a voter of a healthy cluster does not serve: {host}")
    return world.victim(world.cluster.voters)


async def _must_name(world: World, host: Host, fault: str, remedy: str) -> None:
    command = await world.run("health")
    if command.code == EXIT_DONE or remedy not in command.result["faults"].get(host.name, ""):
        raise Violation(f"health does not name {fault} with its remedy: at {host}, in {command.result['faults']}")


async def _must_forget(world: World, host: Host, fault: str, remedy: str) -> None:
    async def is_forgotten() -> bool:
        return remedy not in (await world.run("health")).result["faults"].get(host.name, "")

    await world.must(is_forgotten, f"health names {fault} after its repair: at {host}")


async def rot(world: World) -> None:
    """Damage the snapshots on one disk, and let a backup meet that. The replica must repair them, and not stop."""
    if len(world.cluster.voters) < 2 or (host := await _healthy_voter(world)) is None:
        return
    await faults.checkpoint(world)
    assert host.replica is not None and host.replica.store is not None
    if not host.is_running or (manifests := host.replica.store.get(MANIFESTS)) is None:
        return
    world.tell(f"damaged snapshot: {host}")
    host.rotten = {part_key(manifest.number, 0) for manifest in read_manifests(manifests)}
    if "checksum" not in (await world.run("backup", world.new_path("backup"), "--at", host.name)).last_words:
        host.rotten.clear()  # a newer snapshot has replaced them
        return
    fault = (await world.run("health")).result["faults"].get(host.name, "")
    (status,) = (await world.run("status", "--at", host.name)).result
    if "fails its checksum" not in fault and not status.get("scrub", {}).get("repaired"):
        raise Violation(f"health does not name damaged data that is not repaired: at {host}")
    if (command := await world.run("backup", world.new_path("backup"))).code != EXIT_DONE:
        raise Violation(f"one damaged replica prevents all backups: {command.last_words}")

    async def is_replaced() -> bool:
        return not host.rotten

    await world.must(is_replaced, f"a damaged snapshot is not replaced: at {host}", within_s=_REPAIR_S)
    await _must_forget(world, host, "damaged data", "fails its checksum")
    await world.stop(host)
    world.start(host)
    await world.must(partial(world.writes, host), f"a replica does not come back after a repair: {host}")


async def fill_port(world: World) -> None:
    """Let idle connections take all places of a client port."""
    if Feature.OBJECT in world.features or (host := await _healthy_voter(world)) is None:
        return
    world.tell(f"idle connections fill the port of {host}")
    async with AsyncExitStack() as stack:
        for _ in range(CONNECTIONS):
            await stack.enter_async_context(await trio.open_tcp_stream(*host.client))
        if len(world.cluster.voters) > 1 or host.client in [each.client for each in Config.load(FILE).replicas]:
            await _must_name(world, host, "a full client port", "limits.connections")
    await _must_forget(world, host, "a full client port", "limits.connections")


async def break_reload(world: World) -> None:
    """Reload a file that names a missing password, and then the right one."""
    if Feature.OBJECT in world.features or (host := await _healthy_voter(world)) is None:
        return
    right = host.file.read_text()
    wrong = world.rng.choice(['[[user]]\nname = "new"\nrole = "read"\npassword = { file = "missing" }\n', "[[user\n"])
    await reload(world, {host: right + wrong})
    await _must_name(world, host, "a failed reload", "config check")
    await reload(world, {host: right})
    await _must_forget(world, host, "a failed reload", "config check")


async def reload(world: World, files: dict[Host, str]) -> None:
    """Give these hosts new files, and have their replicas read them."""
    for host, text in files.items():
        host.file.write_text(text)
        if host.is_running and host.replica is not None:
            world.tell(f"{host} gets a new file, and SIGHUP")
            host.replica.signal.send_nowait(*system.RELOAD)
    await trio.sleep(0.3)


async def change_users(world: World) -> None:
    """Add, change or remove a user at all hosts. Each replica must then give exactly the rights of the file."""
    if Feature.USERS not in world.features or any(each.kind == "no password" for each in world.troubles):
        return
    name, before = world.rng.choice(_USERS), dict(world.users)
    if role := world.rng.choice(["read", "write", "write", ""]):
        world.users[name] = role, f"word{world.rng.randrange(2)}"
    else:
        world.users.pop(name, None)
    world.tell(f"the users are now {world.users}")
    FILE.write_text(world.with_users(FILE.read_text()))
    await reload(world, {host: world.with_users(host.file.read_text()) for host in world.hosts if host.file.exists()})
    for host in world.cluster.voters:
        for _, password in dict.fromkeys(each[name] for each in (before, world.users) if name in each):
            await check_login(world, host, name, password)


async def check_login(world: World, host: Host, name: str, password: str) -> None:
    """Raise Violation if a replica gives a user more or less than its role."""
    role, right = world.users.get(name, ("", ""))
    expected = "WRONGPASS" if password != right else "NOPERM" if role == "read" else "OK"
    with trio.move_on_after(1), suppress(EpaxosError):
        async with Client(f"redis://{name}:{password}@{host.client}", retry_ms=0) as client:
            try:
                await client.execute("SET", "of a user", name)
                found = "OK"
            except ResponseError as error:
                found = error.code
        if found != expected:
            raise Violation(f"a user has other rights than in the file: {name} gets {found}, not {expected}, at {host}")
