"""Numbered entries and new disks, for the tests of a plain log."""

import trio

from epaxos.engine.submission import Damaged
from epaxos.storage.damage import is_corrupt, scan_keys
from epaxos.storage.records import END_OF_KEYS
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


async def damage(cluster, name, number, *, is_found=True):
    """Damage the records with an entry, and report all damage as a scrub does."""
    await trio.sleep(1)
    disk = cluster.disks[name]._disk
    for key, _ in list(scan_keys(disk, b"", END_OF_KEYS)):
        if not is_corrupt(disk, key) and b"<%d>" % number in disk.get(key):
            disk.damage(key)
        if is_found and is_corrupt(disk, key):
            cluster.replicas[name].dispatcher.driver.post(Damaged(key))
    await trio.sleep(3)
