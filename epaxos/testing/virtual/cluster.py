"""Whole replicas behind `open_replica`, on virtual links and disks."""

import io
import json
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from typing import Any, Final

import trio

from epaxos.errors import EpaxosError
from epaxos.machines.interface import BatchMachine, StateMachine
from epaxos.node.config import Address, Config, ReplicaConfig
from epaxos.node.embedding.opening import open_replica
from epaxos.node.observe.logger import Log
from epaxos.node.replica import Replica
from epaxos.runtime.clock import WALL, now_us
from epaxos.testing.virtual.disk import VirtualDisk
from epaxos.testing.virtual.network import VirtualNetwork

BEGAN_US: Final = 1_800_000_000_000_000
"""The wall time at which virtual time begins."""


class VirtualCluster[M: StateMachine | BatchMachine]:
    """The replicas of a configuration, which can be started and stopped any number of times. Made by `open_cluster`.

    The disk of a replica survives its stop, and every start makes a new machine. `seed` determines what replicas draw.
    All wall clocks follow the virtual time.
    """

    def __init__(self, config: Config, machine: Callable[[], M], nursery: trio.Nursery, seed: int) -> None:
        self.config = config
        self.network = VirtualNetwork(config.names)
        self.network.addresses.update({each.peer: at for at, each in enumerate(config.replicas)})
        self.files: dict[str, Config] = {}
        """The configuration of each place that has another than `config`."""
        self._names = {name: name for name in config.names}
        """Place -> the name of its replica. Everything else here goes by places."""
        self.disks = {name: VirtualDisk() for name in config.names}
        self.replicas: dict[str, Replica] = {}
        """The replicas that run."""
        self.machines: dict[str, M] = {}
        """The machines of the latest starts."""
        self.failures: dict[str, EpaxosError] = {}
        """Why a replica stopped by itself."""
        self._make = machine
        self._seed = seed
        self._nursery = nursery
        self._logs = {name: io.StringIO() for name in config.names}
        self._stops: dict[str, tuple[trio.Event, trio.CancelScope, trio.Event]] = {}
        self.set_clocks(BEGAN_US)

    def set_clocks(self, began_us: int) -> None:
        """Set all wall clocks to the time since the beginning, from `began_us` on."""
        WALL.set(lambda: began_us + now_us())

    async def start(self, *names: str) -> None:
        """Start these replicas, or all, one after the other. They serve when this returns."""
        for name in names or self.config.names:
            await self._nursery.start(self._run, name, {})

    def add(self, place: str, name: str | None = None) -> None:
        """Add a machine with an empty disk, for the replica `name` or that of its own name. Only its file lists it."""
        self._names[place] = name = name or place
        own = ReplicaConfig(name=name, peer=Address(f"{place}.test", 7400), client=Address(f"{place}.test", 6379))
        others = (each for each in self.config.replicas if each.name != name)
        self.files[place] = replace(self.config, replicas=(*others, own))
        self.network.add(place, own.peer)
        self.disks[place], self._logs[place] = VirtualDisk(), io.StringIO()

    def launch(self, place: str, **options: Any) -> None:
        """Start a replica with these arguments of `open_replica`, without waiting: a learner serves only later."""
        self._nursery.start_soon(self._run, place, options)

    async def stop(self, *names: str, cancel: bool = False) -> None:
        """End the blocks of these replicas, or of all that run, or cancel them. Returns when they have ended."""
        chosen = [name for name in names or self._names if name in self._stops]
        for name in chosen:
            self.ask_to_stop(name, cancel=cancel)
        for name in chosen:
            await self.ended(name)

    def ask_to_stop(self, name: str, *, cancel: bool = False) -> None:
        """As `stop`, without waiting."""
        finish, scope, _ = self._stops[name]
        if cancel or name not in self.replicas:
            scope.cancel()
        else:
            finish.set()

    async def ended(self, name: str) -> None:
        """Return when the replica has ended, by itself or because it was stopped."""
        if name in self._stops:
            await self._stops[name][2].wait()

    def events(self, name: str, event: str = "") -> list[dict[str, Any]]:
        """Return the log events of a replica, all or those of one kind."""
        found = [json.loads(line) for line in self._logs[name].getvalue().splitlines()]
        return [each for each in found if event in ("", each["event"])]

    def _machine_for(self, name: str) -> M | Callable[[], M]:
        """Return a new machine. It is no factory, so the replica stops after a fetch, and a test sees each one."""
        self.machines[name] = self._make()
        return self.machines[name]

    def _open(self, place: str, **options: Any) -> AbstractAsyncContextManager[Replica]:
        """Return the block of a replica. `options` are arguments of `open_replica`."""
        return open_replica(self.files.get(place, self.config), self._names[place], self._machine_for(place), **options)

    async def _run(
        self, name: str, options: dict[str, Any], task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        if name in self._stops:
            raise ValueError(f"{name} runs already")
        log = Log(name, self.config.names, out=self._logs[name], form="json")
        finish, scope, ended = self._stops[name] = trio.Event(), trio.CancelScope(), trio.Event()
        try:
            with scope:
                async with self._open(
                    name,
                    data=self.disks[name],
                    network=self.network.at(list(self._names).index(name), self.files.get(name)),
                    log=log,
                    rng=random.Random(f"{self._seed} {name} {self.disks[name].incarnation}"),
                    **options,
                ) as self.replicas[name]:
                    task_status.started()
                    await finish.wait()
        except EpaxosError as error:
            self.failures[name] = error
        finally:
            self.replicas.pop(name, None)
            del self._stops[name]
            ended.set()


@asynccontextmanager
async def open_cluster[M: StateMachine | BatchMachine](
    config: Config, machine: Callable[[], M], *, seed: int = 0
) -> AsyncIterator[VirtualCluster[M]]:
    """Open a cluster in which nothing runs yet. Replicas that still run at the end of the block are stopped."""
    async with trio.open_nursery() as nursery:
        cluster = VirtualCluster(config, machine, nursery, seed)
        try:
            yield cluster
        finally:
            nursery.cancel_scope.cancel()
