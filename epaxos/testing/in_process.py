"""`cluster`: whole replicas in one process, without sockets or files, for the tests of a program around them."""

import operator
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from concurrent.futures import Future
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, cast, overload

import trio

from epaxos.errors import ConfigError, Rejected
from epaxos.machines.interface import PlainLog, StateMachine
from epaxos.node.config import Config
from epaxos.node.config.limits import LimitsConfig
from epaxos.node.embedding.context_manager import Opening
from epaxos.node.embedding.foreign import SyncReplica
from epaxos.node.embedding.opening import open_replica
from epaxos.node.embedding.recognition import is_replicated
from epaxos.node.replica import Replica
from epaxos.objects.proxy import AsyncHandle, replica_of, replicate
from epaxos.objects.replicated import Replicated
from epaxos.runtime.bridge import Bridge
from epaxos.runtime.clock import WALL, now_us, wall_us
from epaxos.runtime.nursery import bare_nursery
from epaxos.testing.virtual.cluster import BEGAN_US, VirtualCluster
from epaxos.testing.virtual.disk import VirtualDisk

WITHIN_S = 120.0
"""The longest wait for a replica to begin, and for a new cluster to serve."""
_LOOK_S = 0.01


@overload
def cluster[T: Replicated](
    machine: Callable[[], T],
    *,
    sites: Iterable[str] = ...,
    protocol: str = ...,
    limits: Mapping[str, Any] | None = ...,
    round_trip_ms: float = ...,
    seed: int = ...,
) -> Opening[Cluster[T, None], Cluster[AsyncHandle[T], Awaitable[None]]]: ...
@overload
def cluster(
    machine: Callable[[], StateMachine] = ...,
    *,
    sites: Iterable[str] = ...,
    protocol: str = ...,
    limits: Mapping[str, Any] | None = ...,
    round_trip_ms: float = ...,
    seed: int = ...,
) -> Opening[Cluster[SyncReplica, None], Cluster[Replica, Awaitable[None]]]: ...
def cluster(
    machine: Callable[[], Any] = PlainLog,
    *,
    sites: Iterable[str] = ("CA", "VA", "IR"),
    protocol: str = "epaxos",
    limits: Mapping[str, Any] | None = None,
    round_trip_ms: float = 0,
    seed: int = 0,
) -> Opening[Any, Any]:
    """Run a replica at each site for a block: `async with` under asyncio or trio, or `with` for blocking methods.

    `machine` is a replicated class or a `functools.partial` of one, or a factory of new state machines, such as their
    class. Without it the cluster is a plain log. `limits` has the keys of `[limits]`, and `seed` determines what the
    replicas draw. Under trio's `MockClock`, no test waits for time.

    The block begins when all sites serve. If a replica fails, the block raises its error.
    """
    if not callable(machine):
        raise TypeError(f"each replica needs a machine of its own: pass a factory, such as the class, not {machine!r}")
    config = _config(sites, protocol, limits or {})

    @asynccontextmanager
    async def opening() -> AsyncIterator[_Sites]:
        async with bare_nursery() as nursery:
            running = _Sites(config, machine, nursery, seed)
            running.network.delay(us=round(500 * round_trip_ms))
            await running.found()
            yield running
            nursery.cancel_scope.cancel()

    def under_trio(running: _Sites) -> Cluster[Any, Any]:
        return Cluster(running, lambda site, opened: site._for_trio(opened), operator.call)

    def under_asyncio(bridge: Bridge[_Sites]) -> Cluster[Any, Any]:
        return Cluster(
            bridge.opened.result(), lambda site, opened: site._for_asyncio(_part(bridge, opened)), bridge.wait
        )

    def under_threads(bridge: Bridge[_Sites]) -> Cluster[Any, Any]:
        return Cluster(
            bridge.opened.result(), lambda site, opened: site._for_threads(_part(bridge, opened)), bridge.block
        )

    return Opening(opening, for_trio=under_trio, for_asyncio=under_asyncio, for_threads=under_threads)


class _Part:
    """Stands for a bridge to one site. All sites share the thread of the cluster's bridge."""

    def __init__(self, bridge: Bridge[_Sites], opened: object) -> None:
        self._bridge = bridge
        self.opened = Future[object]()
        self.opened.set_result(opened)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bridge, name)


def _part(bridge: Bridge[_Sites], opened: object) -> Bridge[Any]:
    return cast(Bridge[Any], _Part(bridge, opened))


def _is_object(factory: object) -> bool:
    """Tell a replicated class from a machine without a call, which may open a database."""
    cls = factory.func if isinstance(factory, partial) else factory
    return isinstance(cls, type) and is_replicated(cls)


def _config(sites: Iterable[str], protocol: str, limits: Mapping[str, Any]) -> Config:
    if isinstance(sites, str):
        raise TypeError(f"sites is a list of names, such as {sites.split()}")
    text = f'cluster = "test"\nprotocol = "{protocol}"\n'
    for at, name in enumerate(sites):
        text += f'[[replica]]\nname = "{name}"\npeer = "127.0.0.1:{7400 + at}"\nclient = "127.0.0.1:{6400 + at}"\n'
    return replace(Config.parse(text), limits=LimitsConfig(**limits))


class Cluster[H, R]:
    """The handle of `cluster`. Under asyncio and trio its methods are awaited. A wrong name raises ConfigError."""

    def __init__(self, sites: _Sites, handle: Callable[[Opening[Any, Any], Any], H], run: Callable[..., R]) -> None:
        self._sites = sites
        self._handle = handle
        self._run = run

    @property
    def replicas(self) -> dict[str, H]:
        """The handle of each site that runs, as `open_replica` or `replicate` gives it. A start makes a new one."""
        running = self._sites.opened.copy()
        return {name: self._handle(*running[name]) for name in self._sites.config.names if name in running}

    def stop(self, *names: str) -> R:
        """Stop these sites, or all. They keep their disks."""
        return self._run(self._sites.stop, *self._checked(names))

    def start(self, *names: str) -> R:
        """Start these sites with new machines, or all that are stopped."""
        return self._run(self._sites.resume, *self._checked(names))

    def isolate(self, name: str) -> R:
        """Cut the links between a site and all others."""
        return self._run(self._sites.isolate, *self._checked([name]))

    def heal(self) -> R:
        """Restore all links."""
        return self._run(self._sites.heal)

    def replace_disk(self, name: str) -> R:
        """Start a site on an empty disk, and make it a voter again. Raises Rejected unless the others are a quorum."""
        return self._run(self._sites.replace_disk, *self._checked([name]))

    def advance(self, *, days: float = 0, hours: float = 0, minutes: float = 0, seconds: float = 0) -> R:
        """Move the clocks of all sites ahead, and so `epaxos.now()`. Timeouts do not pass. Raises ValueError."""
        step = timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds)
        if step < timedelta():
            raise ValueError("the clocks only advance")
        return self._run(self._sites.advance, step // timedelta(microseconds=1))

    def _checked(self, names: Iterable[str]) -> Iterable[str]:
        known = self._sites.config.names
        for name in names:
            if name not in known:
                raise ConfigError(f"the cluster has no site {name!r}, only {' '.join(known)}")
        return names


class _Sites(VirtualCluster[StateMachine]):
    """The side of `Cluster` that runs under trio."""

    def __init__(self, config: Config, machine: Callable[[], Any], nursery: trio.Nursery, seed: int) -> None:
        super().__init__(config, machine, nursery, seed)
        self.opened: dict[str, tuple[Opening[Any, Any], object]] = {}
        """For each site that runs: its block, and the resource from which that makes a handle."""
        self._began_us = BEGAN_US
        WALL.set(lambda: self._began_us + now_us())  # a running replica keeps the function that it has started with

    @asynccontextmanager
    async def _open(self, place: str, **options: Any) -> AsyncIterator[Replica]:
        make: Any = self._make
        is_object = _is_object(make)
        site: Opening[Any, Any] = (
            replicate(make, self.config, place, admin=False, **options)
            if is_object
            else open_replica(self.config, place, make, **options)
        )
        opened: Any
        async with site._opening() as opened:
            self.opened[place] = site, opened
            try:
                yield replica_of(site._for_trio(opened)) if is_object else opened
            finally:
                del self.opened[place]

    async def advance(self, step_us: int) -> None:
        """As `Cluster.advance`. It returns once each site with a quorum has heard the new time from its peers."""

        def is_behind(replica: Replica) -> bool:
            dispatcher = replica.dispatcher
            return dispatcher.attached is not None and not dispatcher.is_cut_off and dispatcher.cluster_time_ms() < ms

        self._began_us += step_us
        ms = wall_us() // 1_000
        with trio.move_on_after(WITHIN_S):
            await trio.sleep(_LOOK_S)
            while any(map(is_behind, self.replicas.values())):  # noqa: ASYNC110  # no event tells of a reading
                await trio.sleep(_LOOK_S)
            return
        raise Rejected("deadline", f"the sites have not agreed on the new time within {WITHIN_S:g} s")

    async def _run(
        self, name: str, options: dict[str, Any], task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        await super()._run(name, options, task_status)
        if name in self.failures:
            raise self.failures.pop(name)

    async def found(self) -> None:
        """Start all sites, and return when each has served a command."""
        await self.resume()
        for replica in [*self.replicas.values()]:
            await replica._retries.read(replica.barrier, WITHIN_S)

    async def resume(self, *names: str) -> None:
        """As `Cluster.start`."""
        if running := [name for name in names if name in self.replicas]:
            raise ConfigError(f"{running[0]} runs already")
        for name in names or [name for name in self.config.names if name not in self.replicas]:
            await self._begin(name)

    async def _begin(self, name: str, **options: Any) -> None:
        with trio.move_on_after(WITHIN_S):
            return cast(None, await self._nursery.start(self._run, name, options))
        raise Rejected("deadline", f"{name} has not begun within {WITHIN_S:g} s")

    async def isolate(self, name: str) -> None:
        """As `Cluster.isolate`."""
        for other in self.config.names:
            if other != name:
                self.network.cut(name, other)

    async def heal(self) -> None:
        """As `Cluster.heal`."""
        self.network.heal()

    async def replace_disk(self, name: str) -> None:
        """As `Cluster.replace_disk`."""
        others = [each for other, each in self.replicas.items() if other != name]
        if not others:
            raise Rejected("no_quorum", f"no other site runs, from which {name} could get its data")
        await self.stop(name)
        self.disks[name] = VirtualDisk()
        async with bare_nursery() as nursery:
            nursery.start_soon(lambda: self._begin(name, join=True))
            await min(others, key=lambda each: each.dispatcher.is_cut_off).replace_member(name)
