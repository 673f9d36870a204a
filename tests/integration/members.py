"""What the tests of changing members share."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio

from epaxos.config import Config
from epaxos.testing.virtual.cluster import VirtualCluster, open_cluster
from epaxos.testing.virtual.disk import VirtualDisk
from tests.integration.virtual import History, linked, set_world

Cluster = VirtualCluster[Any]


@asynccontextmanager
async def running(config: Config, machine: Callable[[], Any] = History) -> AsyncIterator[Cluster]:
    async with open_cluster(config, machine) as cluster:
        with trio.fail_after(600):
            set_world(cluster)
            await cluster.start()
            await linked(cluster)
            yield cluster


async def until(condition: Callable[[], object]) -> None:
    for _ in range(600):
        if condition():
            return
        await trio.sleep(0.1)
    raise TimeoutError("not within a minute of virtual time")


def join(cluster: Cluster, place: str, name: str | None = None, **options: Any) -> None:
    cluster.add(place, name)
    cluster.launch(place, join=True, **options)


async def wipe(cluster: Cluster, *names: str) -> None:
    """Start these replicas as always, on empty disks."""
    await cluster.stop(*names)
    for name in names:
        cluster.disks[name] = VirtualDisk(sync_us=1_000)
        cluster.launch(name)


async def put(cluster: Cluster, at: str, command: bytes = b"x") -> int:
    """Return how many commands the cluster has, with this one."""
    return int(await cluster.replicas[at].propose(command, writes=[b"k"]))


def named(cluster: Cluster, at: str, role: str = "voter") -> str:
    return " ".join(row["name"] for row in cluster.replicas[at].members()["members"] if row["role"] == role)
