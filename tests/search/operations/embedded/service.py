"""The load `service`: the life of an object whose programs repeat requests, do tasks and keep projections.

    python -m tests.search operations --load service --seeds 1..3

A seed draws the steps of `steps.py` that suit an object, and often a read replica. One seed in three begins at the last
cluster version with a class that has no requests, and upgrades under load. The model checks:

- No request runs twice within its `keep_s`, or before the upgrade is finished. Each answer is that of a run with the
  same arguments, and is not older than `keep_s`. A request is refused only after a run with other arguments.
- Each task has one item, does not begin early, and returns at least once. None is left at the end.
- Each projection, also that of a read replica or a worker, has each run once. Its table outlives its program.
"""

import logging
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, nullcontext, suppress
from datetime import datetime
from functools import partial
from itertools import cycle, pairwise
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import trio

import epaxos
from epaxos.objects.proxy import Proxy
from epaxos.objects.service.once import ONCE_SINCE
from tests.search.operations.embedded import steps
from tests.search.operations.embedded.life import check_alive, handle_of
from tests.search.operations.embedded.object_life import Board, ObjectLife
from tests.search.operations.hosts import PROCESS
from tests.search.operations.ledger import demand

UPGRADES_SHARE: Final = 1 / 3
KEEP_S: Final = {"visit": 2, "order": 3600}
_WORKER: Final = "a worker"
_EARLY_S: Final = 1
"""The cluster time may be this far from the clock of a host."""


class Run(NamedTuple):
    """One run of a method with `once`."""

    id: str
    method: str
    key: int
    account: int
    time: datetime


class Service(Board):
    """A board that also takes requests."""

    def __init__(self) -> None:
        super().__init__()
        self.runs: dict[int, list[Run]] = {}
        self.tasks = epaxos.ReplicatedTasks()

    @epaxos.writes("account", once="key", keep_s=KEEP_S["visit"])
    def visit(self, account: int, key: int) -> Run:
        """Its calls for other accounts run in any order."""
        return self._run("visit", account, key)

    @epaxos.writes(once="key", keep_s=KEEP_S["order"])
    def order(self, account: int, key: int) -> Run:
        """Its task is due after as many seconds as the account says."""
        self.tasks.put(run := self._run("order", account, key), account)
        return run

    @epaxos.reads
    def all_runs(self) -> list[Run]:
        """Return the runs, oldest first."""
        return sorted((run for runs in self.runs.values() for run in runs), key=lambda run: (run.time, run.id))

    def _run(self, method: str, account: int, key: int) -> Run:
        self.runs.setdefault(account, []).append(run := Run(str(epaxos.uuid()), method, key, account, epaxos.now()))
        return run


class EditedService(Service):
    """Its results are the same, but no replica can know that."""


class Table:
    """The database of one site's projection."""

    def __init__(self) -> None:
        self.runs = Counter[Run]()
        self.position = ""


class ServiceLife(ObjectLife):
    """A life whose programs are also the customers, the clerks and the projections of a `Service`."""

    def __init__(self, *arguments: Any, trace: bool) -> None:
        super().__init__(*arguments, trace=trace)
        self._classes = cycle([Service, EditedService])
        self.is_older = self.rng.random() < UPGRADES_SHARE
        """True until the operator finishes the upgrade."""
        self.machine = Board if self.is_older else next(self._classes)
        self.told: dict[int, list[tuple[str, int, int, Run | None]]] = defaultdict(list)
        """By the number of earlier restores: the method, account and key of each call, and its run unless refused."""
        self.items: dict[str, list[Run]] = defaultdict(list)
        self.returned: set[Run] = set()
        self.early: list[Run] = []
        self.tables: dict[str, Table] = defaultdict(Table)

    async def _use(self) -> None:
        host = PROCESS.get().host
        handle = self.handles[PROCESS.get().handle]
        async with trio.open_nursery() as nursery:
            if hasattr(handle, "tasks"):
                self._serve(nursery, handle, host.name, writes=host not in self.readers)
            await super()._use()

    @asynccontextmanager
    async def worker(self) -> AsyncIterator[None]:
        """Run the same programs in a worker, which fails over."""
        config = epaxos.Config.parse(self.config(self.voters, ""))
        near = self.rng.choice(self.voters).name
        async with epaxos.connect(Service, config, near, timeout_s=5) as handle, trio.open_nursery() as nursery:
            self._serve(nursery, handle, _WORKER, writes=True)
            yield
            nursery.cancel_scope.cancel()

    def _serve(self, nursery: trio.Nursery, handle: Any, name: str, *, writes: bool) -> None:
        nursery.start_soon(self._project, handle, name)
        if writes:
            tasks: Proxy = handle.tasks
            nursery.start_soon(lambda: epaxos.work(tasks, self._do, concurrency=2, lease_s=1))
            nursery.start_soon(self._ask, handle)

    async def _ask(self, handle: Any) -> None:
        while not self.is_calm:
            key = round(trio.current_time() / 2) - self.noise.choice([0, 0, 1, 2, 10])  # all sites draw the same keys
            account = (key + (self.noise.random() < 0.2)) % 3
            with suppress(epaxos.Rejected, epaxos.Unknown):
                await self._request(handle, self.noise.choice(["visit", "visit", "order"]), account, key)
            await trio.sleep(self.noise.choice([0.02, 1, 3]) * self.noise.random())

    async def _request(self, handle: Any, method: str, account: int, key: int) -> None:
        told = self.told[len(self.restored)]
        began_s = time.time_ns() / 1e9
        run = None
        with suppress(epaxos.Refused):
            run = await getattr(handle, method)(account, key)
        check_alive()
        demand(not self.is_older, "a request runs before the upgrade is finished")
        demand(not run or run.time.timestamp() + KEEP_S[method] > began_s - _EARLY_S, f"{run} outlives keep_s")
        told.append((method, account, key, run))

    async def _do(self, task: str, run: Run, attempt: int) -> None:
        """`work` would swallow a violation, so this only takes notes."""
        self.items[task].append(run)
        if time.time_ns() / 1e9 < run.time.timestamp() + run.account - _EARLY_S:
            self.early.append(run)
        await trio.sleep(self.noise.choice([0, 0, 0.1, 3]) if attempt < 3 else 0)
        if attempt < 3 and self.noise.random() < 0.3:
            raise OSError("the provider is down")
        check_alive()
        self.returned.add(run)

    async def _project(self, handle: Any, name: str) -> None:
        table = self.tables[name]
        async for state, calls, position in epaxos.project(handle, after=table.position):
            if PROCESS.get().is_killed:
                return
            if state is not None:
                table.runs = Counter(state.all_runs())
            table.runs.update(call.result for call in calls if call.method in KEEP_S and not call.error)
            table.position = position
            demand(max(table.runs.values(), default=1) == 1, f"a projection has a run twice: at {name}")

    async def check(self, replica: epaxos.Replica) -> object:
        """Return True once the tasks are done and the projections have caught up. Raises Violation."""
        handle = self.handles[replica]
        if left := await handle.tasks.size():
            return f"{left} tasks are left"
        runs = await handle.all_runs()
        of_request = defaultdict(list)
        for run in runs:
            of_request[run.method, run.key].append(run)
        for one, other in (pair for each in of_request.values() for pair in pairwise(each)):
            demand((other.time - one.time).total_seconds() >= KEEP_S[one.method], f"a request runs twice: {other}")
        for method, account, key, told in self.told[len(self.restored)]:
            found = of_request[method, key]
            is_right = told in found and told.account == account if told else {r.account for r in found} - {account}
            demand(is_right, f"a request has a wrong answer: {method}({account}, {key}) got {told}, after {found}")
        demand(all(len({*each}) == 1 for each in self.items.values()), "a task has two items")
        demand(not self.early, f"a task begins early: {self.early}")
        demand(not (lost := {run for run in runs if run.method == "order"} - self.returned), f"a task is lost: {lost}")
        await replica.snapshot(fresh=True)  # the replicas compare it, and a read replica's projection may wait for it
        names = _WORKER, *(host.name for host in self.cluster.hosts)
        behind = [name for name in names if self.tables[name].runs != Counter(runs)]
        return not behind or f"the projections of {behind} differ from the state"


async def deploy(life: ServiceLife) -> None:
    """Roll out the next class, and with it this release of epaxos."""
    await life.must_serve()
    life.edit()
    for host in sorted(steps._some(life, life.cluster.hosts), key=lambda host: host not in life.readers):
        if len(life.voters) >= 3 and host in life.voters:
            await life.until(partial(steps._may_stop, life, host), f"health allows no restart in a deploy: of {host}")
        await life.stop(host, cut_share=0)
        await life.until(partial(life.at, host, steps._has_begun), f"an edited class does not start: at {host}")
    await life.must_serve()


async def _finish_the_upgrade(life: ServiceLife) -> None:
    async def finish(replica: epaxos.Replica) -> object:
        return replica.finish_upgrade() or replica.cluster_version == ONCE_SINCE

    await deploy(life)
    await life.rng.choice([steps.restart, steps.fault, steps.checkpoint])(life)
    await trio.sleep(2)
    demand(
        all(replica.cluster_version < ONCE_SINCE for host in life.voters if (replica := handle_of(host))),
        "a cluster finishes its upgrade by itself",
    )
    life.is_older = False
    await life.until(partial(life.at, life.rng.choice(life.voters), finish), "an upgrade cannot be finished")


def _as_the_last_release(life: ServiceLife) -> AbstractContextManager[object]:
    """A replica that starts in this block knows only the last cluster version."""
    if not life.is_older:
        return nullcontext()
    stack = ExitStack()
    for module in "node.assembly", "storage.directory":
        stack.enter_context(patch(f"epaxos.{module}.SCHEMA_VERSION", ONCE_SINCE - 1))
    return stack


_KINDS: Final = (
    *("restart", "fault", "replace a disk", "resize", "restore", "switch the protocol", "add a read replica"),
    "back up",
)
STEPS: Final = {kind: steps.STEPS[kind] for kind in _KINDS} | {"deploy": (3, deploy)}


async def play(life: ServiceLife, taken: list[str]) -> None:
    """Play one seed, and add the kinds of its steps to `taken`."""
    rng = random.Random(life.rng.random())
    with (
        patch.object(logging.getLogger("epaxos.work"), "disabled", True),
        patch.object(logging.getLogger("epaxos.project"), "disabled", True),
    ):
        life.voters = [life.set_up() for _ in range(rng.choice([1, *[3] * 8, 5]))]
        life.tell(f"-- serve {life.machine.__name__} at {len(life.voters)} voters with {life.protocol}")
        for host in life.voters:
            host.file.write_text(life.config(life.voters, ""))
        with _as_the_last_release(life):
            await steps._bootstrap(life, life.voters)
            await life.must_serve()
            if rng.random() < 0.4:
                await steps.add_a_read_replica(life)
        if life.is_older:
            taken.append("upgrade")
            life.tell("-- upgrade")
            async with life.worker():
                await _finish_the_upgrade(life)
        for kind in rng.choices([*STEPS], [weight for weight, _ in STEPS.values()], k=rng.randint(2, 4)):
            async with life.worker():
                await trio.sleep(rng.choice([0, 1, 2]))
                taken.append(kind)
                life.tell(f"-- {kind}")
                await STEPS[kind][1](life)
                await trio.sleep(rng.choice([0, 1, 2]))
        life.tell("-- the end")
        await steps._finish(life, [])
        async with life.worker():
            await life.until(partial(life.at, life.voters[0], life.check), "a service does not come to rest")
