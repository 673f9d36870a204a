"""`epaxos health` must predict what a write meets, and `--without` what it meets after a stop."""

from typing import Final

import trio

from epaxos.node.config import Config
from epaxos.runtime.terminal.console import EXIT_DONE
from tests.search.operations.faults import start_again
from tests.search.operations.ledger import Violation
from tests.search.operations.world import FILE, WITHIN_S, World

_HARMLESS: Final = ("slow links", "slow disk", "half-open link", "hung disk", "wrong clock")
"""The faults that need not show in the verdict as long as every voter takes writes."""


async def ask(world: World) -> None:
    """Compare the verdict with the truth. It may lag, so only a lasting contradiction counts."""
    deadline_s = trio.current_time() + WITHIN_S
    while contradiction := await _contradiction(world):
        if trio.current_time() > deadline_s:
            raise Violation(contradiction)
        await trio.sleep(2)


async def _contradiction(world: World) -> str:
    cluster, command = world.cluster, await world.run("health")
    if "error" in command.result:
        return f"health gives no verdict: {command.last_words}"
    verdict, voters = command.result["health"], cluster.voters
    world.tell(f"  {verdict}  {command.result['faults'] or ''}")
    for host in voters:
        if command.code != EXIT_DONE and host.name in command.result["writable"] and not await world.writes(host):
            return f"health promises a write that fails: at {host}"
    if command.code == EXIT_DONE:
        return await _why_not_green(world)
    if world.is_healthy and all(host.is_running for host in cluster.hosts):
        if not world.is_calm and all("read lease" in fault for fault in command.result["faults"].values()):
            return ""  # a holder may take a minute to return
        return f"health is not green in a healthy cluster: {command.result}"
    if verdict == "down":
        listed = {(each.name, each.client) for each in Config.load(FILE).replicas}
        for host in voters:
            if (host.name, host.client) in listed and await world.writes(host):
                return f"health says down, and a write succeeds: at {host}"
    elif verdict == "degraded" and "takes no writes" not in str(command.result) and not await world.server():
        return "health says that the cluster serves, and no write succeeds"
    return ""


async def _why_not_green(world: World) -> str:
    cluster = world.cluster
    running = [host for host in cluster.voters if host.is_running]
    if len(cluster.shapes) == 1 and len(running) < len(cluster.names):
        return "health is green with a dead voter"
    declared = {each.name for each in Config.load(FILE).replicas if each.read_replica}
    if any(host.name in declared and not host.is_running for host in cluster.hosts):
        return "health is green without a declared read replica"
    if faults := [each for each in world.troubles if each.kind not in _HARMLESS and {*each.hosts} <= {*running}]:
        return f"health is green in spite of a fault: {faults[0]}"
    for host in running:
        if not await world.writes(host):
            return f"health is green, and a write fails: at {host}"
    return ""


async def restart_if_allowed(world: World) -> None:
    """Do one step of a rolling restart: stop a voter if `health --without` allows it."""
    cluster = world.cluster
    if not cluster.voters:
        return
    host = world.rng.choice(cluster.voters)

    async def is_allowed() -> bool:
        return (await world.run("health", "--without", host.name)).code == EXIT_DONE

    await world.let_notice()
    if world.is_healthy and cluster.has_quorum(each for each in cluster.voters if each is not host):
        await world.must(is_allowed, f"health forbids a harmless stop: of {host}")
    elif not await is_allowed():
        return
    await world.stop(host)
    await world.must(world.server, f"health allowed a stop that ended the service: of {host}")
    await start_again(world, host)
