"""The run of one seed: found a cluster, take some steps, repair everything, and check the data."""

from __future__ import annotations

import gc
import random
import traceback
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Final, NamedTuple
from unittest.mock import patch

import trio
from trio.testing import MockClock

from epaxos.errors import EpaxosError
from epaxos.terminal.console import leaves
from epaxos.testing.operations import backups, changes, divergence, health, leases, mishaps
from epaxos.testing.operations.commands import Program
from epaxos.testing.operations.hosts import Host
from epaxos.testing.operations.ledger import READ, Violation
from epaxos.testing.operations.system import virtual_system
from epaxos.testing.operations.world import World
from epaxos.testing.sim.seeds import spare_collector
from epaxos.testing.sim.workers import as_ready

STEPS_A_SEED: Final = 5
LAST_STEP_S: Final = 8
"""No step begins after this virtual time, not counting that of `leases.py`. It bounds the cost of a seed."""
STEPS: Final[dict[str, tuple[int, Callable[[World], Awaitable[None]]]]] = {
    "add": (4, changes.add),
    "remove": (4, changes.remove),
    "replace": (4, changes.replace),
    "switch the protocol": (4, changes.switch),
    "settle": (1, changes.settle),
    "add a read replica": (1, changes.add_read_replica),
    "distribute the file": (2, changes.distribute_file),
    "back up": (2, backups.back_up),
    "restore": (1, backups.restore),
    "disaster": (2, backups.disaster),
    "health": (5, health.ask),
    "rolling restart": (3, health.restart_if_allowed),
    "stop": (2, mishaps.stop),
    "restart": (2, mishaps.restart),
    "checkpoint": (2, mishaps.checkpoint),
    "lose a disk": (2, mishaps.lose_disk),
    "wrong directory": (1, mishaps.wrong_directory),
    "move a disk": (1, mishaps.move_disk),
    "reset the state": (2, mishaps.reset_state),
    "damage the memory": (1, divergence.damage),
    "repair": (1, mishaps.repair),
    **{
        kind.__name__.replace("_", " "): (3 if kind is mishaps.break_links else 1, partial(mishaps.fault, kind=kind))
        for kind in mishaps.FAULTS
    },
}
"""The weight and the function of each kind of step. A seed draws from about half of them, so that they repeat."""


class Result(NamedTuple):
    """The outcome of one seed."""

    seed: int
    violation: str
    """The broken promise, or an empty text."""
    steps: list[str]
    story: list[str]
    """Each command line with its exit code, and each fault, with the virtual time."""


def run_seed(program: Program, seed: int, *, trace: bool = False) -> Result:
    """Run one seed. Nothing else may run in this process meanwhile: see `system.py`."""
    result = Result(seed, "", [], [])
    # Trio shuffles the tasks of one moment with a generator of its own, and has no public way to seed it.
    with patch.multiple("trio._core._run", _r=random.Random(seed), _ALLOW_DETERMINISTIC_SCHEDULING=True):
        try:
            # An interrupt goes to the main task only: a virtual process would take it for its own.
            main, clock = partial(_main, program, result, trace), MockClock(autojump_threshold=0)
            trio.run(main, clock=clock, restrict_keyboard_interrupt_to_checkpoints=True)
        except BaseExceptionGroup as group:
            if group.subgroup(KeyboardInterrupt):
                raise KeyboardInterrupt from None
            error = next(leaves(group))
            if not isinstance(error, Violation):
                result.story.extend("".join(traceback.format_exception(error)).splitlines())
            return result._replace(violation=str(error) if isinstance(error, Violation) else f"a crash: {error!r}")
    return result


def run_seeds(program: Program, seeds: Iterable[int], jobs: int = 1) -> Iterator[Result]:
    """Run all seeds in `jobs` processes. With several, results come in the order in which they are ready."""
    if jobs == 1:
        yield from map(partial(run_seed, program), seeds)
        return
    for _, result in as_ready(partial(_run_and_collect, program), seeds, jobs, spare_collector):
        yield result


def _run_and_collect(program: Program, seed: int) -> Result:
    gc.collect()
    return run_seed(program, seed)


async def _main(program: Program, result: Result, trace: bool) -> None:
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            world = World(program, result.seed, nursery, result.story, trace=trace)
            stack.enter_context(virtual_system(world.network, random.Random(f"system {result.seed}")))
            nursery.start_soon(world.network.agenda.run)
            try:
                await _play(world, result)
            finally:
                world.story = []
                for host in world.hosts:
                    world.kill(host)
                nursery.cancel_scope.cancel()


async def _play(world: World, result: Result) -> None:
    rng = world.rng
    kinds = rng.sample(list(STEPS), len(STEPS) // 2)
    drawn = rng.choices(kinds, [STEPS[kind][0] for kind in kinds], k=STEPS_A_SEED)
    await world.found(rng.choice([1, 2, 3, 3, 3, 3, 3, 4, 5]))
    if rng.random() < 0.5:
        await mishaps.checkpoint(world)
    apart, last_step_s = random.Random(f"leases {result.seed}"), float(LAST_STEP_S)
    has_leases = apart.random() < leases.SHARE
    for kind in drawn:
        if (began_s := trio.current_time()) >= last_step_s:
            break
        if has_leases and not world.reads_locally:
            await leases.turn_on(world, apart)
        if has_leases and apart.random() < 0.4:
            await leases.freeze_holder(world, apart)
        last_step_s += trio.current_time() - began_s
        result.steps.append(kind)
        rng.seed(f"{result.seed} {result.steps}")
        world.tell(f"-- {kind}")
        await STEPS[kind][1](world)
        await trio.sleep(rng.choice([0, 0.2]))
    world.tell("-- the end")
    await _finish(world)


async def _finish(world: World) -> None:
    """Check that every voter has all writes after a repair. Without a quorum of disks, check `recover` instead."""
    cluster = world.cluster
    if not cluster.has_quorum(cluster.hosts):
        await world.stop(*cluster.hosts)
        await backups.recover(world, cluster.hosts)
        return
    await mishaps.repair(world)
    await world.must(world.server, "a repaired cluster does not serve")

    async def is_settled() -> bool:
        command = await world.run("members", "--settle")
        if command.code == 0:
            cluster.confirm(command.result)
        elif "add a current member to the file" in command.last_words:  # all hosts of the file have been switched off
            world.list_hosts()
        return command.code == 0

    await world.must(is_settled, "a repaired cluster cannot be settled")
    for host in cluster.voters:
        await world.must(partial(_has_all, world, host), f"a voter of a repaired cluster does not serve: {host}")


async def _has_all(world: World, host: Host) -> bool:
    """Check the data at a host. Return False if it does not answer."""
    ledger = world.cluster.ledger
    due = dict(ledger.acknowledged)
    try:
        items = await (client := world.clients[host]).execute(*READ)
    except (EpaxosError, KeyError):
        return False
    ledger.check(str(host), [item.decode() for item in items], due)
    await ledger.try_lock(client, host)
    return True
