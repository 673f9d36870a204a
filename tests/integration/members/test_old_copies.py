"""An older copy of a disk under a whole replica: its peers know more of it than it does."""

from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.node.config import Config
from epaxos.node.peers.links import Links
from epaxos.protocols.registry import BASELINES
from epaxos.testing.virtual.cluster import VirtualCluster
from epaxos.testing.virtual.disk import VirtualDisk
from tests.conftest import ClusterText
from tests.support.cluster import History, caught_up, linked, running
from tests.support.members import start_early

pytestmark = pytest.mark.trio

Cluster = VirtualCluster[History]


@pytest.fixture(params=BASELINES)
async def cluster(
    request: pytest.FixtureRequest, autojump_clock: MockClock, cluster_text: ClusterText, chance: int
) -> AsyncIterator[Cluster]:
    """Three replicas with links, for each protocol."""
    config = replace(Config.parse(cluster_text(3)), protocol=request.param)
    async with running(config, History, seed=chance) as cluster:
        with trio.fail_after(600):
            yield cluster


async def refused(cluster: Cluster, name: str) -> str:
    """Start the replica on what is now its disk, and wait until it stops; what it says."""
    with trio.fail_after(60):
        with suppress(RuntimeError):  # it may end before it serves
            await cluster.start(name)
        await cluster.ended(name)
    return str(cluster.failures.pop(name))


async def test_an_image_that_is_put_back_loses_no_acknowledged_write(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    await cluster.replicas["CA"].propose(b"deposit", writes=[b"k"])
    await cluster.stop("CA")
    image = cluster.disks["CA"].image()
    await cluster.start("CA")
    await cluster.stop("IR")
    assert await cluster.replicas["CA"].propose(b"withdraw", writes=[b"k"]) == b"2"
    await cluster.stop()
    latest, cluster.disks["CA"] = cluster.disks["CA"], image
    await cluster.start("IR")  # it never heard of the second command, but it met CA in that life
    said = await refused(cluster, "CA")
    assert "IR has seen this replica" in said
    assert (
        "Restore the directory that the replica used last; without it, this replica is lost: move the directory aside"
        in said
    )
    assert not cluster.machines["IR"].commands[1:]
    assert said in await refused(cluster, "CA"), "the copy is marked"
    cluster.disks["CA"] = latest
    await cluster.start("CA")
    await caught_up(cluster)
    assert cluster.machines["IR"].commands == [b"deposit", b"withdraw"]


async def test_a_peer_that_missed_the_last_incarnation_hears_nothing_of_the_copy(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    """Otherwise it would refuse the right disk later."""
    await cluster.stop("CA")
    image = cluster.disks["CA"].image()
    await cluster.stop("IR")
    await cluster.start("CA")
    await linked(cluster)
    await cluster.replicas["CA"].propose(b"unseen", writes=[b"k"])
    await cluster.stop("CA")
    latest, cluster.disks["CA"] = cluster.disks["CA"], image
    await cluster.start("IR")
    met = cluster.disks["IR"].known("CA")
    assert "VA has seen this replica" in await refused(cluster, "CA")
    assert cluster.disks["IR"].known("CA") == met
    cluster.disks["CA"] = latest
    await cluster.start("CA")
    await linked(cluster)
    await caught_up(cluster)
    assert all(machine.commands == [b"unseen"] for machine in cluster.machines.values())


async def test_the_image_of_a_running_replica_is_noticed_however_often_it_was_started(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    image = cluster.disks["CA"].image()
    for number in range(5):
        await cluster.replicas["CA"].propose(b"%d" % number, writes=[b"k"])
    await trio.sleep(1)  # two pings
    await cluster.stop()
    cluster.disks["CA"] = image
    for _ in range(5):
        await cluster.start("CA")
        await cluster.stop("CA")
    await cluster.start("IR")
    assert "has seen this replica at commit" in await refused(cluster, "CA")


async def test_how_far_a_peer_was_is_known_after_a_restart(autojump_clock: MockClock, cluster: Cluster) -> None:
    """The image is of the life in which CA was met, so that only the count tells."""
    image = cluster.disks["CA"].image()
    for number in range(5):
        await cluster.replicas["CA"].propose(b"%d" % number, writes=[b"k"])
    await trio.sleep(11)  # IR writes it down every 10 seconds
    cluster.disks["IR"].stick()  # as if killed
    await cluster.stop()
    cluster.disks["IR"].release()
    met = cluster.disks["IR"].known("CA")
    assert met is not None and met.reached > image.disk_history.seen(0).reached + 3
    assert not image.disk_history.holds(met, met.reached - 1)


async def test_a_copy_that_runs_alongside_the_original_stops_one_of_them(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    copy = cluster.disks["CA"].image()
    await cluster.replicas["CA"].propose(b"original", writes=[b"k"])
    await trio.sleep(1)
    await cluster.stop("CA")
    latest, cluster.disks["CA"] = cluster.disks["CA"], copy
    assert "older copy, or was used by two replicas at once" in await refused(cluster, "CA")
    cluster.disks["CA"] = latest
    await cluster.start("CA")
    await linked(cluster)
    await caught_up(cluster)
    assert all(machine.commands == [b"original"] for machine in cluster.machines.values())


async def test_restarts_of_all_kinds_are_not_mistaken_for_old_copies(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    for number in range(12):
        names = cluster.config.names
        for name in (names[number % 3], *names[: number % 4]):
            await cluster.stop(name, cancel=bool(number % 2))
        await cluster.start(*(name for name in names if name not in cluster.replicas))
        await linked(cluster)
        await cluster.replicas["VA"].propose(b"%d" % number, writes=[b"k"])
    assert not cluster.failures


async def test_a_log_of_another_machine_is_refused(autojump_clock: MockClock, cluster: Cluster) -> None:
    class Ledger(History):
        machine_name = "ledger"

    class Till(History):
        machine_name = "till"

    await cluster.stop()
    for machine in (Ledger(), Ledger()):
        async with epaxos.open_replica(cluster.config, "CA", machine, data=VirtualDisk()):
            pass
    disk = VirtualDisk()
    async with epaxos.open_replica(cluster.config, "CA", Ledger(), data=disk):
        pass
    with pytest.raises(epaxos.StorageError, match="for the state machine 'ledger', and the replica runs 'till'"):
        async with epaxos.open_replica(cluster.config, "CA", Till(), data=disk):
            raise AssertionError("started")


@pytest.mark.parametrize("wiped", [("VA",), ("VA", "IR")])
@pytest.mark.parametrize("survivor_is_slow", [False, True])
async def test_wiped_replicas_found_no_cluster_while_a_survivor_objects(
    autojump_clock: MockClock,
    cluster: Cluster,
    wiped: tuple[str, ...],
    survivor_is_slow: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def slowly(self: Links, peer: Any, address: Any) -> int | None:
        await trio.sleep(3 if "CA" in (peer.name, self._rollback_check.me.name) else 0)
        return await call(self, peer, address)

    await cluster.replicas["CA"].propose(b"before", writes=[b"k"])
    await cluster.stop(*wiped)
    if survivor_is_slow:
        call = Links._call
        monkeypatch.setattr(Links, "_call", slowly)
    lost = dict(cluster.disks)
    for name in wiped:
        cluster.disks[name] = VirtualDisk(sync_us=100_000)
        cluster.launch(name)
    await trio.sleep(10)
    for name in wiped:
        assert cluster.events(name, "joining") and name not in cluster.replicas
        known = {each.disk for each in map(cluster.disks[name].known, wiped) if each}
        assert known <= {each.id for each in lost.values()}, "it has accepted no other empty initial_member"
    await cluster.stop(*wiped)
    cluster.disks.update(lost)
    await cluster.start(*wiped)
    await linked(cluster)
    assert await cluster.replicas["VA"].propose(b"after", writes=[b"k"]) == b"2"


async def test_a_survivor_that_returns_ends_an_older_cluster_of_wiped_replicas(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    for wiped in ("CA", "VA", "IR"), ("VA", "IR"):
        await cluster.stop()
        cluster.disks.update({name: VirtualDisk() for name in wiped})
        await start_early(cluster, *wiped)
    await cluster.start("CA")
    for name in ("VA", "IR"):
        await cluster.ended(name)
        assert "CA knows this replica by another disk" in str(cluster.failures.pop(name))
    assert not cluster.disks["CA"].unusable
