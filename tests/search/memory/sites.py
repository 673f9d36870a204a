"""The clusters on which a `Load` runs: in virtual time with `MeteredKv`, or as processes under `ulimit -d`."""

import json
import resource
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from epaxos import Client, Config
from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.errors import EpaxosError
from tests.search.memory.load import MIB, Broken
from tests.search.memory.meter import MeteredKv, metering
from tests.support.cluster import running
from tests.support.gateway import Sites

NAMES = ("CA", "VA", "IR", "OR", "JP")


def _config_text(case, host, limits=""):
    tables = (
        f'[[replica]]\nname = "{name}"\npeer = "{host}:{21500 + at}"\nclient = "{host}:{21400 + at}"\n'
        for at, name in enumerate(NAMES[: len(case.sizes)])
    )
    return f'cluster = "memory"\nprotocol = "{case.protocol}"\n{"".join(tables)}[limits]\n{limits}'


def _share(statuses):
    return max(each["memory"]["used_bytes"] / each["memory"]["max_bytes"] for each in statuses)


class VirtualSites:
    """Replicas in virtual time."""

    UNIT_BYTES = 32 * MIB

    def __init__(self, cluster, nursery):
        self.cluster = cluster
        self.names = cluster.config.names
        self._sites = Sites(cluster, nursery)

    @classmethod
    @asynccontextmanager
    async def open(cls, case, seed):
        """Raises Broken at the end if a replica has needed more memory than it has."""
        config = Config.parse(_config_text(case, "127.0.0.1", "snapshot_step_bytes = 65536"))
        sizes = iter(case.sizes)
        with metering():
            async with (
                running(config, lambda: MeteredKv(next(sizes) * cls.UNIT_BYTES), seed=seed) as cluster,
                trio.open_nursery() as nursery,
            ):
                for name, replica in cluster.replicas.items():
                    if case.protocol == "epaxos":
                        cluster.machines[
                            name
                        ].count_names = replica.dispatcher.driver.engine.protocol.state.index.__len__
                await trio.sleep(1.5)
                yield cls(cluster, nursery)
                nursery.cancel_scope.cancel()
        for name, machine in cluster.machines.items():
            if machine.excess_bytes or name in cluster.failures:
                raise Broken(
                    f"{name} ends: {cluster.failures.get(name) or f'it lacks {machine.excess_bytes >> 20} MiB'}"
                )

    async def connect(self, name):
        await trio.lowlevel.checkpoint()
        return self._sites.call(name)

    async def checkpoint(self):
        for disk in self.cluster.disks.values():
            disk.sync_us = 10_000  # so that the snapshot outlasts the next write
        await self.cluster.replicas[self.names[0]].dispatcher.ask_packed(PACKED_CHECKPOINT)

    async def share_in_use(self):
        await trio.sleep(0.05)
        return _share(replica.status() for replica in self.cluster.replicas.values())


class RealSites:
    """Processes on a loopback address of their own."""

    UNIT_BYTES = 256 * MIB

    def __init__(self, config):
        self._config = config
        self.names = config.names

    @classmethod
    @asynccontextmanager
    async def open(cls, case, seed):
        """Raises Broken at the end if a replica has ended."""
        async with AsyncExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            (folder / "cluster.toml").write_text(_config_text(case, f"127.77.{seed % 250}.1"))
            sites = cls(Config.load(folder / "cluster.toml"))
            processes = {}
            for name, size in zip(sites.names, case.sizes, strict=True):
                processes[name] = await trio.lowlevel.open_process(
                    [sys.executable, "-m", "epaxos", "replica", name, "--data", name, "--exit-with-parent"],
                    cwd=folder,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    preexec_fn=partial(resource.setrlimit, resource.RLIMIT_DATA, (size * cls.UNIT_BYTES,) * 2),
                )
                stack.push_async_callback(processes[name].wait)
                stack.callback(processes[name].kill)
            with trio.fail_after(120):
                for name in sites.names:
                    await sites._until_ready(name)
            yield sites
            if ended := [name for name, process in processes.items() if process.poll() is not None]:
                raise Broken(f"{ended} have ended")

    async def _until_ready(self, name):
        while True:
            try:
                return await self._execute(name, "EXISTS", "a", "b")
            except EpaxosError:
                await trio.sleep(0.5)

    async def _execute(self, name, *words):
        async with Client(self._config, name) as client:
            return await client.execute(*words)

    async def connect(self, name):
        return await trio.open_tcp_stream(*self._config.replicas[self.names.index(name)].client)

    async def checkpoint(self):
        """Let the log grow until a checkpoint has executed."""

        async def executed():
            return (await self._status(self.names[0]))["checkpoints"]["executed"]

        before = await executed()
        while await executed() == before:
            await self._execute(self.names[0], "SET", "filler", bytes(800_000))

    async def _status(self, name):
        return json.loads(await self._execute(name, "EPAXOS", "STATUS"))

    async def share_in_use(self):
        return _share([await self._status(name) for name in self.names])
