"""A cluster in which IR, which has entries of its own, must fetch a snapshot."""

from contextlib import asynccontextmanager, contextmanager
from unittest.mock import patch

import trio

import epaxos
from epaxos.engine.core import Engine
from epaxos.engine.learner.serve import PullServer
from epaxos.engine.snapshot.snapshots import is_history, snapshot_of
from epaxos.storage.damage import scan_keys
from epaxos.storage.identity import NEWEST_VERSION
from epaxos.testing import cluster as open_test_cluster
from tests.support.cluster import KIB
from tests.support.internal_limits import internal_limits

IR = 2
"""The id by which its peers know IR."""
LIMITS = {"checkpoint_bytes": 64 * KIB, "away_bytes": 0, "log_bytes": "all"}


class Echo(epaxos.StateMachine):
    """Answers with the number of a command, and refuses every seventh."""

    def apply(self, command):
        if int(command.strip(b"\0")) % 7 == 6:
            raise epaxos.Refused("no")
        return command.strip(b"\0")

    def save(self):
        return []

    def load(self, chunks):
        pass


async def write(cluster, numbers):
    """Write 4 KiB for each number. The sites write at once, so each replica has an order of its own."""

    async def at(replica, own):
        for number in own:
            try:
                await replica.propose(b"%d" % number + bytes(4 * KIB), writes=[b"%d" % (number % 5)], retry_s=60)
            except epaxos.Refused:
                assert number % 7 == 6

    replicas = [*cluster.replicas.values()]
    async with trio.open_nursery() as nursery:
        for first, replica in enumerate(replicas):
            nursery.start_soon(at, replica, numbers[first :: len(replicas)])


async def read(replica, after="", key=None):
    return [each async for each in replica.log(after, key=key, follow=False, refused=True)]


def fields(entries):
    return [(each.id, each.payload, each.result, each.refused, each.checkpoint, each.position) for each in entries]


def numbers_of(entries):
    return sorted(int(each.payload.strip(b"\0")) for each in entries)


def refusing_pulls():
    """In this block IR must fetch if it misses an epoch, as it must once its peers are on new disks."""
    real = PullServer._answer

    def answer(server, peer, held):
        server._refuse(peer, held.pull) if peer == IR else real(server, peer, held)

    return patch.object(PullServer, "_answer", answer)


@asynccontextmanager
async def with_entries(machine=Echo, protocol="epaxos", own=60, version=NEWEST_VERSION, **limits):
    """Yield a cluster of this cluster version that has some entries, and those entries as IR has them."""
    with (
        internal_limits(history_page_bytes=10 * KIB),
        patch("epaxos.testing.virtual.disk.SCHEMA_VERSION", version),
        refusing_pulls(),
    ):
        async with open_test_cluster(machine, protocol=protocol, limits=LIMITS | limits, round_trip_ms=20) as cluster:
            await write(cluster, range(own))
            yield cluster, await read(cluster.replicas["IR"])


@asynccontextmanager
async def about_to_fetch(machine=Echo, protocol="epaxos", own=60, missed=20, **options):
    """As `with_entries`. IR is stopped, and has missed some entries and a switch of the protocol."""
    async with with_entries(machine, protocol, own, **options) as (cluster, had):
        await leave_behind(cluster, range(own, own + missed), "paxos")
        yield cluster, had


async def leave_behind(cluster, numbers, protocol=None):
    await cluster.stop("IR")
    await write(cluster, numbers)
    if protocol is not None:
        await cluster.replicas["CA"].switch_protocol(protocol)
    await cluster.replicas["CA"].snapshot(fresh=True)


@contextmanager
def other_release(cluster):
    """In this block a replica starts like a release that cannot run the log, and so fetches within its epoch."""
    least = cluster.replicas["CA"].status()["checkpoints"]["executed"]
    real = Engine.replay

    def replay(engine, _, write):
        manifest = engine.checkpoints.snapshots.manifest
        return real(engine, least if manifest is None or manifest.number < least else 0, write)

    with patch.object(Engine, "replay", replay):
        yield


async def returned(cluster):
    """Return IR once it serves."""
    if "IR" not in cluster.replicas:
        await cluster.start("IR")
    await cluster.replicas["IR"].read(b"0", reads=[b"0"], retry_s=120)
    return cluster.replicas["IR"]


async def check_appended(cluster, had, count):
    """Assert that IR has fetched, that it has all `count` entries, and that those it `had` are unchanged."""
    ir = await returned(cluster)
    entries = await read(ir)
    assert fields(entries[: len(had)]) == fields(had)
    assert numbers_of(entries) == [*range(count)]
    for at in (0, len(had) // 2, len(had) - 1, count - 10, count - 1):
        assert fields(await read(ir, entries[at].position)) == fields(entries[at + 1 :])
    assert fetches(cluster), "it has pulled the log"
    for key in (b"0", b"3"):
        assert fields(await read(ir, key=key)) == fields(await read(cluster.replicas["CA"], key=key))
    return entries


def fetches(cluster):
    return len(cluster._sites.events("IR", "state_fetched"))


def driver_at(cluster, name="IR"):
    return cluster.replicas[name].dispatcher.driver


def page_keys(store):
    """Return the keys of all parts of pages."""
    return [key for key, _ in scan_keys(store, b"s", b"t") if snapshot_of(key) is not None and is_history(key)]
