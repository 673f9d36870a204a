"""Numbered entries and new disks, for the tests of a plain log."""

from epaxos.testing.virtual.disk import VirtualDisk
from tests.support.cluster import KIB, until


async def append(replica, numbers):
    """Append 8 KiB for each number, under one key."""
    for number in numbers:
        await replica.append(b"<%d>" % number + bytes(8 * KIB), key=b"k")


def numbers_of(entries):
    return [int(entry.payload.strip(b"<>\0")) for entry in entries]


async def replace_disk(cluster, name):
    await cluster.stop(name)
    cluster.disks[name] = VirtualDisk(sync_us=1_000)
    cluster.launch(name, join=True)
    await next(iter(cluster.replicas.values())).replace_member(name)
    await until(lambda: name in cluster.replicas)
