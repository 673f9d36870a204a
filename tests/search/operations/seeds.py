"""The run of one seed: found a cluster, take some steps, repair everything, and check that it all works."""

import gc
import random
import traceback
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import trio
from trio.testing import MockClock

from epaxos.runtime.terminal.console import leaves
from epaxos.testing.sim.workers import as_ready
from tests.search.operations import (
    aftermath,
    backups,
    changes,
    contention,
    divergence,
    faults,
    findings,
    health,
    keys,
    leases,
    neighbours,
    overlaps,
)
from tests.search.operations.bootstraps.first_starts import play as play_first_starts
from tests.search.operations.bootstraps.sites import Sites
from tests.search.operations.bootstraps.steps import play as play_bootstraps
from tests.search.operations.commands import Program
from tests.search.operations.embedded import service
from tests.search.operations.embedded.object_life import new_life
from tests.search.operations.embedded.steps import play as play_embedded
from tests.search.operations.ledger import Violation
from tests.search.operations.store import sites as store_sites
from tests.search.operations.store.steps import play as play_store
from tests.search.operations.system import virtual_system
from tests.search.operations.world import Feature, World

STEPS_A_SEED: Final = 5
LAST_STEP_S: Final = 5
"""No chain of steps begins after this virtual time. It bounds the cost of a seed."""
FEATURES: Final = {
    Feature.LOCAL_READS: 0.4,
    Feature.USERS: 0.3,
    Feature.LOCKS: 0.6,
    Feature.EXPIRY: 0.5,
    Feature.OBJECT: 0.15,
    Feature.ROUNDS: 0.25,
}
"""The share of the seeds with each feature."""
NEIGHBOURS_SHARE: Final = 0.5
"""The share of the seeds whose repaired cluster gets a bad neighbour."""
_OF_LINKS: Final = (faults.break_links, faults.lose_ends)
STEPS: Final[dict[str, tuple[int, Callable[[World], Awaitable[object]]]]] = {
    "add": (4, changes.add),
    "remove": (4, changes.remove),
    "replace": (4, changes.replace),
    "switch the protocol": (4, changes.switch),
    "race": (2, changes.race),
    "settle": (1, changes.settle),
    "add a read replica": (1, changes.add_read_replica),
    "distribute the file": (2, changes.distribute_file),
    "change the leases": (2, leases.change),
    "freeze a holder": (4, leases.freeze_holder),
    "change the users": (2, findings.change_users),
    "back up": (2, backups.back_up),
    "bring keys back": (6, keys.bring_back),
    "restore": (1, backups.restore),
    "disaster": (2, backups.disaster),
    "health": (5, health.ask),
    "rolling restart": (3, health.restart_if_allowed),
    "stop": (2, faults.stop),
    "restart": (2, faults.restart),
    "checkpoint": (2, faults.checkpoint),
    "interrupt slow work": (4, overlaps.interrupt),
    "lose a disk": (2, faults.lose_disk),
    "wrong directory": (1, faults.wrong_directory),
    "move a disk": (1, faults.move_disk),
    "reset the state": (2, faults.reset_state),
    "damage the memory": (1, divergence.damage),
    "damage a snapshot": (2, findings.rot),
    "break a reload": (1, findings.break_reload),
    "fill a client port": (1, findings.fill_port),
    "repair": (1, faults.repair),
    **{
        kind.__name__.replace("_", " "): (3 if kind in _OF_LINKS else 1, partial(faults.fault, kind=kind))
        for kind in faults.FAULTS
    },
}
"""The weight and the function of each kind of step. A seed draws from about half of them, so that they repeat."""
_NEEDS: Final = {
    "change the leases": Feature.LOCAL_READS,
    "freeze a holder": Feature.LOCAL_READS,
    "change the users": Feature.USERS,
}
_CHANGES: Final = ("add", "remove", "replace", "switch the protocol")
_BESIDE: Final = ("back up", "bring keys back", "change the leases", "change the users")
"""The steps that may run alongside each other, or alongside a change."""
CHAINS: Final = {
    "lose a disk": ("replace", "replace", "remove", "back up"),
    "stop": ("remove", "replace", "rolling restart", "back up", "checkpoint"),
    "checkpoint": ("reset the state", "restart"),
    "reset the state": ("back up", "health", "replace"),
    "set clock": ("back up", "bring keys back", "add"),
    "fill disk": ("back up", "replace", "health"),
    "fill memory": ("bring keys back", "remove", "health"),
    "hang disk": ("back up", "remove", "change the leases"),
    "break links": ("health", "rolling restart", "remove", "switch the protocol"),
    "lose ends": ("lose ends", "fill memory", "restart", "switch the protocol"),
    "damage a snapshot": ("damage a snapshot", "restart"),
    "move a disk": ("distribute the file", "back up", "rolling restart"),
}
"""What tends to follow a fault."""


class Result(NamedTuple):
    """The outcome of one seed."""

    seed: int
    violation: str
    """The broken promise, or an empty text."""
    steps: list[str]
    story: list[str]
    """Each command line with its exit code, and each fault, with the virtual time."""
    load: str = ""
    """The load that has broken the promise."""


def run_seed(program: Program, seed: int, *, load: str | None = None, trace: bool = False) -> Result:
    """Run one seed under one of `LOADS`, or under each. Nothing else may run in this process: see `system.py`."""
    result = Result(seed, "", [], [])
    for each in [load] if load else LOADS:
        if violation := _run(program, result, each, trace):
            return result._replace(violation=violation, load=each)
    return result


def _run(program: Program, result: Result, load: str, trace: bool) -> str:
    """Add the steps and the trace of one load to the result. Return the broken promise, or an empty text."""
    # Trio shuffles the tasks of one moment with a generator of its own, and has no public way to seed it.
    with (
        patch.multiple("trio._core._run", _r=random.Random(result.seed), _ALLOW_DETERMINISTIC_SCHEDULING=True),
        patch("signal.set_wakeup_fd", return_value=-1),  # a real signal would wake a task, and shift the random order
    ):
        try:
            gc.disable()  # a run becomes garbage as a whole, and hardly any of it does before
            # An interrupt goes to the main task only: a virtual process would take it for its own.
            main, clock = partial(_main, program, result, load, trace), MockClock(autojump_threshold=0)
            trio.run(main, clock=clock, restrict_keyboard_interrupt_to_checkpoints=True)
        except BaseExceptionGroup as group:
            if group.subgroup(KeyboardInterrupt):
                raise KeyboardInterrupt from None
            error = next(leaves(group))
            if not isinstance(error, Violation):
                result.story.extend("".join(traceback.format_exception(error)).splitlines())
            return str(error) if isinstance(error, Violation) else f"a crash: {error!r}"
        finally:
            gc.enable()
    return ""


def run_seeds(program: Program, seeds: Iterable[int], jobs: int = 1, load: str | None = None) -> Iterator[Result]:
    """Run all seeds in `jobs` processes. With several, results come in the order in which they are ready."""
    if jobs == 1:
        yield from map(partial(run_seed, program, load=load), seeds)
        return
    for _, result in as_ready(partial(run_seed, program, load=load), seeds, jobs, gc.freeze):
        yield result


async def _main(program: Program, result: Result, load: str, trace: bool) -> None:
    kind, play = LOADS[load]
    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            world = kind(program, result.seed, nursery, result.story, trace=trace)
            stack.enter_context(virtual_system(world.network, random.Random(f"system {result.seed}")))
            nursery.start_soon(world.network.agenda.run)
            try:
                await play(world, result)
            finally:
                world.trace_lines = []
                for host in world.hosts:
                    world.kill(host)
                nursery.cancel_scope.cancel()


async def _play(world: World, result: Result) -> None:
    rng = world.rng
    world.switch_on([feature for feature, share in FEATURES.items() if rng.random() < share])
    usable = [kind for kind in STEPS if _NEEDS.get(kind) in (None, *world.features)]
    kinds = [kind for kind in usable if kind in _NEEDS or rng.random() < 0.5]
    drawn = rng.choices(kinds or usable, [STEPS[kind][0] for kind in kinds or usable], k=STEPS_A_SEED)
    await world.found(rng.choice([1, 2, 3, 3, 3, 3, 3, 4, 5]))
    if rng.random() < 0.5:
        await faults.checkpoint(world)
    leased = None
    for kind in drawn:
        if trio.current_time() >= LAST_STEP_S:
            break
        if leased is not world.cluster and world.is_healthy:
            leased = world.cluster
            await leases.change(world, is_first=True)
        await _take(world, result, kind)
        while kind in CHAINS and rng.random() < 0.6:
            await _take(world, result, kind := rng.choice(CHAINS[kind]))
    world.tell("-- the end")
    await aftermath.finish(world)
    if rng.random() < NEIGHBOURS_SHARE:
        await neighbours.visit(world, rng.choice(list(neighbours.KINDS)))


async def _take(world: World, result: Result, kind: str) -> None:
    """Take a step. Sometimes a second operator is at work meanwhile."""
    rng = world.rng
    rng.seed(f"{result.seed} {result.steps} {kind}")
    kinds = [kind]
    if kind in _CHANGES + _BESIDE and rng.random() < 0.25:
        kinds.append(rng.choice([each for each in _BESIDE if each != kind]))
    result.steps.extend(kinds)
    world.tell(f"-- {', and meanwhile '.join(kinds)}")
    world.has_several_kinds = len(kinds) > 1
    async with trio.open_nursery() as nursery:
        for each in kinds:
            nursery.start_soon(STEPS[each][1], world)
    world.has_several_kinds = False
    await trio.sleep(rng.choice([0, 0.2]))


LOADS: Final[dict[str, tuple[Callable[..., World], Callable[[Any, Result], Awaitable[None]]]]] = {
    "keys": (World, _play),
    "embedded": (new_life, lambda life, result: play_embedded(life, result.steps)),
    "service": (service.ServiceLife, lambda life, result: service.play(life, result.steps)),
    "first_starts": (Sites, lambda sites, result: play_first_starts(sites, result.steps)),
    "bootstraps": (Sites, lambda sites, result: play_bootstraps(sites, result.steps)),
    "store": (store_sites.Sites, lambda sites, result: play_store(sites, result.steps)),
    "contention": (contention.Regions, lambda world, result: contention.play(world, result.steps)),
}
"""The world of each load, and the function that plays a seed in it."""
