"""Steps of the tests that change the members of a virtual cluster."""

from typing import Any

from epaxos.engine.snapshot.snapshots import reset_records
from epaxos.testing.virtual.disk import VirtualDisk
from tests.search.operations.older import older_bootstrap
from tests.support.cluster import Cluster, linked


def join(cluster: Cluster, place: str, name: str | None = None, **options: Any) -> None:
    cluster.add(place, name)
    cluster.launch(place, join=True, **options)


async def start_early(cluster: Cluster, *names: str) -> None:
    """Begin a cluster with only these voters, as an older release could. The others are its late sites."""
    with older_bootstrap():
        await cluster.start(*names)
    await linked(cluster)


async def wipe(cluster: Cluster, *names: str) -> None:
    """Start these replicas as always, on empty disks."""
    await cluster.stop(*names)
    for name in names:
        cluster.disks[name] = VirtualDisk(sync_us=1_000)
        cluster.launch(name)


def reset(cluster: Cluster, name: str) -> None:
    """Do what `epaxos reset-state --force` does to a stopped replica."""
    with (disk := cluster.disks[name]).open(disk._owner, map_bytes=1 << 30) as mounted:
        mounted.store.write(reset_records(mounted.store))


async def restart(cluster: Cluster, machine: Any, *names: str) -> None:
    """Restart these replicas, or all, with another class of machines."""
    await cluster.stop(*names)
    cluster._make = machine
    await cluster.start(*names)


async def put(cluster: Cluster, at: str, command: bytes = b"x") -> int:
    """Return how many commands the cluster has, with this one."""
    return int(await cluster.replicas[at].propose(command, writes=[b"k"]))


def named(cluster: Cluster, at: str, role: str = "voter") -> str:
    return " ".join(row["name"] for row in cluster.replicas[at].members()["members"] if row["role"] == role)
