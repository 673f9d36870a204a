"""The run of one seed of the load `store`: clients and faults, the repair, and the checks of the workloads."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Final, NoReturn

import trio

from epaxos.client import Client
from epaxos.node.config import Config
from epaxos.runtime.unix import signal
from tests.search.operations import aftermath, faults
from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store import troubles
from tests.search.operations.store.appends import Appends
from tests.search.operations.store.bank import Bank
from tests.search.operations.store.counters import Counters
from tests.search.operations.store.lifetimes import Lifetimes
from tests.search.operations.store.locks import Locks
from tests.search.operations.store.messages import Messages
from tests.search.operations.store.moves import Moves
from tests.search.operations.store.priorities import Priorities
from tests.search.operations.store.queues import Queues
from tests.search.operations.store.scans import Scans
from tests.search.operations.store.sites import Sites
from tests.search.operations.store.streams import Streams
from tests.search.operations.store.watches import Watches
from tests.search.operations.store.workload import Role, Workload

BUSY_S: Final = 4
"""How long faults begin, and clients work at their full pace."""
OUTCOMES_S: Final = 75
"""How long after the repair a client may wait for its outcome. The longest retries take a minute."""
PROCESSOR_S_MAX: Final = 120
"""A seed takes about a second of processor time. After this much, it is in a loop."""
WORKLOADS: Final[dict[type[Workload], int]] = {
    Queues: 5,
    Priorities: 2,
    Locks: 2,
    **dict.fromkeys((Appends, Bank, Counters, Scans, Lifetimes, Moves, Streams, Watches, Messages), 1),
}
"""The weight of each workload. A seed runs one or two."""


async def play(sites: Sites, steps: list[str]) -> None:
    """Play one seed, and add its workloads, its way of serving and its faults to `steps`. Raises Violation."""
    rng = sites.rng
    kinds = dict.fromkeys(rng.choices(list(WORKLOADS), list(WORKLOADS.values()), k=rng.choice([1, 1, 2])))
    workloads = [kind(sites) for kind in kinds]
    sites.moments = [moment for workload in workloads for moment in workload.moments]
    drawn = [*(kind.__name__.lower() for kind in kinds), sites.way.value]
    drawn += ["no faults"] * (not sites.has_faults) + ["sentinel"] * sites.has_sentinel
    steps += drawn
    sites.tell(f"-- with {', '.join(drawn)}")
    with _bounded():
        await sites.found(5 if rng.random() < 0.1 else 3)
        if rng.random() < 0.2:
            await sites.run("local-reads", "add", "", "--lease-ms", 400)
        async with _client(sites) as store:
            for workload in workloads:
                await workload.prepare(store)
        await _work(sites, workloads, steps)


async def _work(sites: Sites, workloads: Sequence[Workload], steps: list[str]) -> None:
    running: set[str] = set()

    async def live(name: str, role: Role, rng: Random) -> None:
        await role(rng)
        running.discard(name)

    async with trio.open_nursery() as clients:
        for workload in workloads:
            roles = workload.roles()
            for at, role in enumerate([*roles, *workload.listeners()]):
                name = f"client {at} of {type(workload).__name__}"
                running.update([name] * (at < len(roles)))
                clients.start_soon(live, name, role, sites.rng_of(name))
        await _trouble(sites, steps)
        sites.is_calm = True
        async with _client(sites) as store:
            await sites.must(partial(_have_ended, workloads, running, store), "a client hangs", OUTCOMES_S)
            for workload in workloads:
                await workload.check(store)
        clients.cancel_scope.cancel()


async def _trouble(sites: Sites, steps: list[str]) -> None:
    """Let the faults of the seed happen, and return when the cluster has recovered."""
    until_s = trio.current_time() + BUSY_S
    async with trio.open_nursery() as nursery:
        for name, table in {"weather": troubles.WEATHER, "operator": troubles.OPERATOR}.items():
            if sites.has_faults:
                nursery.start_soon(troubles.keep_troubling, sites, sites.rng_of(name), table, steps, until_s)
        await trio.sleep_until(until_s)
        sites.pace = 3
    sites.tell("-- the end")
    await faults.repair(sites)
    await sites.must(sites.server, "a repaired cluster does not serve", 60)
    if len(sites.cluster.shapes) > 1:
        await sites.must(partial(aftermath.is_settled, sites), "a repaired cluster cannot be settled")


async def _have_ended(workloads: Sequence[Workload], running: set[str], store: Caller) -> bool:
    for workload in workloads if running else ():
        await workload.release(store)
    return not running


def _client(sites: Sites) -> Client:
    return Client(Config.parse(sites.config(sites.cluster.voters, sites.cluster.id)))


@contextmanager
def _bounded() -> Iterator[None]:
    """Raise Violation wherever the seed is, once it has used too much processor time. A loop stops virtual time."""

    def give_up(*arguments: object) -> NoReturn:
        raise Violation(f"a seed does not end within {PROCESSOR_S_MAX} s of processor time")

    before = signal.signal(signal.SIGVTALRM, give_up)
    signal.setitimer(signal.ITIMER_VIRTUAL, PROCESSOR_S_MAX, 1)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
