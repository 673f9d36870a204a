"""Changes of the members and of the protocol. Each reported outcome must be true, and the cluster must serve on."""

from collections.abc import Sequence
from contextlib import nullcontext, suppress
from functools import partial
from itertools import permutations
from typing import Final

import trio

from epaxos.client import Client
from epaxos.node.config import Config
from epaxos.node.membership.change import ChangeRequest
from epaxos.protocols.registry import drawn, spec_of
from epaxos.runtime.terminal.console import EXIT_DONE, EXIT_FAILED, EXIT_USAGE
from tests.search.operations import faults
from tests.search.operations.accidents import accident
from tests.search.operations.hosts import Host, Process
from tests.search.operations.ledger import TIMEOUT_S, Violation
from tests.search.operations.world import FILE, World

VOTERS_MAX: Final = 5
_DRY_RUNS: Final = 0.08
"""The share of the changes that are only tried."""
_WAIT: Final = ("--timeout", 6)
_DUE_WAIT: Final = ("--timeout", 12)
"""For a promotion that must succeed. A learner's source asks for a second checkpoint only after 5 s."""
_NOTHING: Final = "Nothing was changed"
_UNFIT: Final = ("full disk", "full memory", "wrong clock", "client port taken", "no password")
"""The faults with which no learner may be promoted."""


async def add(world: World) -> None:
    """Start one or two learners, and promote them."""
    count = min(world.rng.choice([1, 1, 2]), VOTERS_MAX - len(world.cluster.names))
    if learners := [_start_learner(world) for _ in range(count)]:
        names = tuple(host.name for host in learners)
        await _change(world, ChangeRequest(add=names), ["members", "add", *names, *_WAIT], learners)


async def remove(world: World) -> None:
    """Remove one or two voters, running or not."""
    names = world.cluster.names
    if chosen := tuple(world.rng.sample(names, min(world.rng.choice([1, 1, 2]), len(names) - 1))):
        await _change(world, ChangeRequest(remove=chosen), ["members", "remove", *chosen])


def waiting_learners(world: World) -> list[Host]:
    """Return the hosts that have the name of a voter, and another disk."""
    cluster = world.cluster
    return [host for host in cluster.hosts if host.name in cluster.names and host not in cluster.voters]


async def replace(world: World) -> None:
    """Give a vote to the learner that has its name, or to a new host with that name or another."""
    cluster, waiting = world.cluster, waiting_learners(world)
    if waiting:
        name, learner = waiting[-1].name, waiting[-1]
    else:
        name = world.rng.choice(cluster.names)
        is_renamed = world.rng.random() < 0.3 or len(cluster.names) == 1  # a file lists a name only once
        learner = _start_learner(world, "" if is_renamed else name)
    words = ["members", "replace", name, *(() if learner.name == name else ("--with", learner.name)), *_WAIT]
    await _change(world, ChangeRequest(add=(learner.name,), remove=(name,)), words, [learner], is_new=not waiting)


async def switch(world: World) -> None:
    """Switch the protocol, sometimes to flexible quorums."""
    protocol, n = world.rng.choice(drawn()), len(world.cluster.names)
    quorum = 2 if spec_of(protocol).is_flexible and n >= 4 and world.rng.random() < 0.7 else None
    words = ["protocol", protocol, *(("--commit-quorum", quorum) if quorum else ())]
    await _change(world, ChangeRequest(protocol=protocol, quorum=quorum), words)


async def race(world: World) -> None:
    """Let two operators change a healthy cluster at once. The outcomes must be those of one order or the other."""
    cluster, rng = world.cluster, world.rng
    if not world.is_healthy:
        return
    names = rng.choices(cluster.names, k=2 if len(cluster.names) > 2 else len(cluster.names) - 1)
    lines = [(ChangeRequest(remove=(name,)), ["members", "remove", name]) for name in names]
    lines += [(ChangeRequest(protocol=name), ["protocol", name]) for name in rng.sample(drawn(), 2)]
    ended: list[tuple[ChangeRequest, Process]] = []

    async def run(change: ChangeRequest, words: Sequence[object]) -> None:
        await trio.sleep(rng.choice([0, 0.02, 0.1]))
        ended.append((change, await world.run(*words)))

    async with trio.open_nursery() as nursery:
        for line in rng.sample(lines, 2):
            nursery.start_soon(run, *line)
    before, after = cluster.shapes, []
    for order in permutations(each for each in ended if not is_refused(each[1])):
        cluster.shapes = before
        with suppress(Violation):
            for change, command in order:
                cluster.changed(change, is_certain=command.code == EXIT_DONE)
            after += cluster.shapes
    if not after:
        raise Violation(f"two changes that exclude each other were reported as done: {ended[0][0]}, {ended[1][0]}")
    cluster.shapes = list(dict.fromkeys(after))
    await world.must(world.server, f"two changes at once have stopped the cluster: {ended[0][0]}, {ended[1][0]}")
    await settle(world)


def is_refused(command: Process) -> bool:
    """True if a command says that it has certainly changed nothing."""
    return command.code in (EXIT_FAILED, EXIT_USAGE) or (command.code != EXIT_DONE and _NOTHING in command.last_words)


async def settle(world: World) -> None:
    """Decide a pending change. The table that this prints is final."""
    await _change(world, ChangeRequest(), ["members", "--settle"])


async def add_read_replica(world: World) -> None:
    """Start a read replica, which the operator's file may declare."""
    if not any("--read-replica" in host.flags for host in world.cluster.hosts):
        host = set_up(world, "", "--read-replica")
        host.is_declared = world.rng.random() < 0.5
        world.list_hosts()
        world.start(host)
        await trio.sleep(1)


async def distribute_file(world: World) -> None:
    """Print the current file, and give it to the operator and to some of the hosts that it lists."""
    printed = await world.run("members", "--toml")
    if printed.code != EXIT_DONE:
        return
    (path := world.new_path("printed")).write_text(printed.result)
    if (checked := await world.run("config", "check", path)).code != EXIT_DONE:
        raise Violation(f"a printed file is invalid: {checked.last_words}")
    listed = {(each.name, each.peer) for each in Config.load(path).replicas}
    hosts = [host for host in world.cluster.voters if (host.name, host.peer) in listed and world.rng.random() < 0.8]
    for target in FILE, *(host.file for host in hosts):
        world.tell(f"$ cp {path} {target}")
        target.write_text(printed.result)


def set_up(world: World, name: str, flag: str) -> Host:
    """Return a new host of the cluster, whose replica will start with this flag."""
    cluster, host = world.cluster, world.new_host(name)
    host.flags = (flag,)
    host.file.write_text(world.config([*cluster.listed, host], cluster.id))
    cluster.hosts.append(host)
    return host


def _start_learner(world: World, name: str = "") -> Host:
    """Start a learner on a new host, which is sometimes unhealthy."""
    host = set_up(world, name, "--join")
    if world.rng.random() < 0.3:
        world.rng.choice([*faults.FAULTS, _take_client_port, _forget_password])(world, host)
    world.start(host)
    return host


def _take_client_port(world: World, host: Host) -> None:
    world.network.taken.add(host.client)
    world.trouble("client port taken", [host], partial(world.network.taken.remove, host.client))


def _forget_password(world: World, host: Host) -> None:
    if world.has_password:
        right = host.file.read_text()
        host.file.write_text(world.config([*world.cluster.listed, host], world.cluster.id, has_password=False))
        world.trouble("no password", [host], partial(host.file.write_text, right))


async def _change(
    world: World, change: ChangeRequest, words: Sequence[object], learners: Sequence[Host] = (), *, is_new: bool = True
) -> None:
    """Run the command of a change, and check its outcome. The `learners` that are not new may be in any state."""
    cluster, has_accident = world.cluster, world.has_accident(0.35)
    if learners:
        world.list_hosts(*learners)
        await trio.sleep(world.rng.choice([0, 0.5]))
    await world.let_notice()
    served = await world.server() is not None and not has_accident
    is_due = served and world.is_healthy and is_new
    if change != ChangeRequest() and world.rng.random() < _DRY_RUNS:
        await world.run(*words, "--dry-run")  # the next table of the members shows whether it has changed anything
        return
    async with Client(FILE, retry_ms=TIMEOUT_S * 1_000) as client:
        follows = partial(cluster.ledger.append, client, "a client of the whole cluster")
        has_client = is_due and await follows()
        wait = _DUE_WAIT if is_due and learners else ()
        command = await carry_out(world, change, (*words, *wait), has_accident=has_accident)
        if is_due and command.code != EXIT_DONE:
            raise Violation(f"a healthy cluster does not make a valid change: {change}: {command.last_words}")
        if served:
            await world.must(world.server, f"a change has stopped the cluster: {change}, with exit code {command.code}")
        if command.code == EXIT_DONE:
            await _after(world, [host for host in learners if host in cluster.voters and is_new], change.remove)
        if has_client:
            await world.must(follows, f"a client has lost its cluster: after {change}")


async def carry_out(
    world: World, change: ChangeRequest, words: Sequence[object], *, has_accident: bool = False
) -> Process:
    """Run the command, and tell the model its outcome."""
    commands: list[Process] = []
    with accident(world, commands) if has_accident else nullcontext():
        command = await world.run(*words, on=commands.append)
    if command.code == EXIT_DONE and change.protocol and len(world.cluster.shapes) > 1:
        world.cluster.changed(change, is_certain=False)  # a switch to the present protocol decides no pending change
    elif command.code == EXIT_DONE:
        world.cluster.changed(change, is_certain=True)
        world.cluster.confirm(command.result)
    elif not is_refused(command):
        world.cluster.changed(change, is_certain=False)
        await trio.sleep(1)
        if change != ChangeRequest() and world.rng.random() < 0.5:  # the remedy that the message names
            await carry_out(world, ChangeRequest(), ["members", "--settle"])
    return command


async def _after(world: World, promoted: Sequence[Host], removed: Sequence[str]) -> None:
    """Check the new voters, and mostly switch off the removed ones."""
    cluster = world.cluster
    for host in promoted:
        if unfit := [each for each in world.troubles_of(host) if each.kind in _UNFIT]:
            raise Violation(f"an unhealthy learner was promoted: {unfit[0]}")
        if world.is_healthy:
            await world.must(partial(world.writes, host), f"a new voter does not serve: {host}")
    for host in [host for host in cluster.hosts if host.name in removed and host not in cluster.voters]:
        if world.rng.random() < 0.8:
            await world.stop(host)
            world.heal(world.troubles_of(host))
            cluster.hosts.remove(host)
