"""Disks that hang, fill or fail, under whole replicas in virtual time."""

from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.node.node import SAVE_MAX_S
from epaxos.testing.virtual.cluster import VirtualCluster, open_cluster
from epaxos.testing.virtual.disk import VirtualDisk
from tests.support.cluster import History, Outcomes, caught_up, come_near, linked, quiet, tasks
from tests.support.members import start_early

pytestmark = pytest.mark.trio

Cluster = VirtualCluster[History]


async def test_proposals_are_not_answered_while_the_disk_hangs_and_are_all_answered_afterwards(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    outcomes, elsewhere = Outcomes(), Outcomes()
    async with trio.open_nursery() as nursery:
        cluster.disks["CA"].stick()
        for number in range(20):
            nursery.start_soon(outcomes.propose, cluster.replicas["CA"], b"stuck %d" % number)
        await trio.sleep(1)
        for number in range(20):
            await elsewhere.propose(cluster.replicas["VA"], b"elsewhere %d" % number)
        assert len(elsewhere.replies) == 20
        await trio.sleep(5)
        assert not outcomes.replies
        assert not outcomes.rejected
        assert len(outcomes.unknown) == 20
        assert cluster.replicas["CA"].status()["disk"]["sync_us_max"] < 1_000_000
        cluster.disks["CA"].release()
    assert len(outcomes.replies) == 20
    await caught_up(cluster)
    outcomes.check(cluster)
    elsewhere.check(cluster)
    await quiet(cluster)


async def test_a_proposal_survives_a_disk_that_hangs_at_any_moment(autojump_clock, cluster, monkeypatch):
    # A checkpoint would depend on the stuck command, so that the peers recover it, and it is rightly answered.
    monkeypatch.setattr("epaxos.engine.snapshot.comparisons.Comparisons.interval_us", lambda *_: 1 << 62)
    outcomes = Outcomes()
    for moment_us in range(0, 46_000, 1_000):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outcomes.propose, cluster.replicas["CA"], b"%d" % moment_us)
            await trio.sleep(moment_us / 1e6)
            cluster.disks["CA"].stick()
            await trio.sleep(1)
            told = b"%d" % moment_us in outcomes.replies
            await outcomes.propose(cluster.replicas["VA"], b"beside %d" % moment_us)
            assert told == (b"%d" % moment_us in outcomes.replies), "answered while the disk was stuck"
            cluster.disks["CA"].release()
    assert not outcomes.rejected
    assert not outcomes.unknown
    await caught_up(cluster)
    outcomes.check(cluster)
    await quiet(cluster)


async def test_proposal_deadlines_expire_while_the_disk_hangs(autojump_clock: MockClock, cluster: Cluster) -> None:
    outcomes = Outcomes()
    cluster.disks["CA"].stick()
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(outcomes.propose, cluster.replicas["CA"], b"%d" % number)
    assert trio.current_time() - began_s == cluster.config.limits.request_timeout_ms / 1e3
    assert len(outcomes.unknown) + len(outcomes.rejected) == 20
    cluster.disks["CA"].release()
    await outcomes.propose(cluster.replicas["CA"], b"later")
    await caught_up(cluster)
    outcomes.check(cluster)
    await quiet(cluster)


@pytest.mark.parametrize("saves", [True, False])
async def test_a_replica_whose_disk_is_stuck_can_be_stopped(
    autojump_clock: MockClock, cluster: Cluster, request: pytest.FixtureRequest, saves: bool
) -> None:
    if not saves:
        request.getfixturevalue("unsaved_stops")
    outcomes = Outcomes()
    before = tasks()
    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(outcomes.propose, cluster.replicas["CA"], b"%d" % number)
        await trio.sleep(0.030)
        cluster.disks["CA"].stick()
        with trio.fail_after(SAVE_MAX_S):  # it gives up its last snapshot sooner
            await cluster.stop("CA")
    assert saves or not outcomes.replies  # while a stop waits for its snapshot, the peers may finish the commands
    cluster.disks["CA"].release()
    await cluster.start("CA")
    await outcomes.propose(cluster.replicas["CA"], b"later")
    await caught_up(cluster)
    outcomes.check(cluster)
    await quiet(cluster)
    assert tasks() == before


@pytest.mark.parametrize("survivors", [("VA", "IR"), ("CA", "VA"), ("CA", "IR")])
async def test_a_reply_during_the_stop_of_a_stuck_disk_survives_a_power_cut_at_that_moment(
    autojump_clock: MockClock, cluster: Cluster, survivors: tuple[str, str]
) -> None:
    """The peers recover the command for the checkpoint that the stop asks for, so it needs no sync at its proposer."""

    async def stick_and_stop() -> None:
        await trio.sleep(0.030)
        cluster.disks["CA"].stick()
        cluster.ask_to_stop("CA")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stick_and_stop)
        assert await cluster.replicas["CA"].propose(b"answered", writes=[b"k"]) == b"1"
        assert cluster.disks["CA"].stuck
        images = {name: cluster.disks[name].image() for name in survivors}
    await cluster.stop(cancel=True)
    async with open_cluster(cluster.config, History) as restarted:
        restarted.disks.update(images)
        await restarted.start(*survivors)
        await restarted.replicas[survivors[0]].propose(b"later", writes=[b"k"], retry_s=60)
        assert restarted.machines[survivors[0]].commands == [b"answered", b"later"]


async def test_a_replica_that_no_peer_has_met_can_join_with_a_new_disk(
    autojump_clock: MockClock, idle: Cluster
) -> None:
    await start_early(idle, "CA", "VA")
    await linked(idle)
    idle.disks["IR"] = VirtualDisk()
    await idle.start("IR")
    await linked(idle)
    assert await idle.replicas["IR"].propose(b"together", writes=[b"k"]) == b"1"


async def test_a_peer_is_not_linked_until_there_is_disk_space_to_record_it(
    autojump_clock: MockClock, idle: Cluster
) -> None:
    await start_early(idle, "CA", "IR")
    await linked(idle)
    idle.disks["CA"].free_bytes = 10
    await idle.start("VA")
    await trio.sleep(5)
    assert not idle.replicas["CA"].status()["peers"]["VA"]["up"]
    assert any("VA cannot be written down" in event["text"] for event in idle.events("CA", "peer_refused"))
    assert any("No space left on device" in event["text"] for event in idle.events("VA", "peer_refused"))
    idle.disks["CA"].free_bytes = None
    await linked(idle)


async def test_a_replica_keeps_its_lane_when_the_configuration_file_lists_replicas_in_another_order(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    await cluster.stop()
    cluster.files["CA"] = replace(cluster.config, replicas=cluster.config.replicas[::-1])
    await cluster.start("CA", "IR")
    assert await cluster.replicas["CA"].propose(b"x") == b"1"


async def flood(cluster: Cluster, outcomes: Outcomes, name: str) -> None:
    """Propose, fifty at a time, until the replica stops."""

    async def keep_proposing(first: int) -> None:
        number = first
        while name in cluster.replicas:
            await outcomes.propose(cluster.replicas[name], b"%s %d" % (name.encode(), number))
            number += 50

    async with trio.open_nursery() as nursery:
        for first in range(50):
            nursery.start_soon(keep_proposing, first)


async def test_a_broken_disk_stops_the_replica_and_nothing_is_lost(autojump_clock: MockClock, cluster: Cluster) -> None:
    for moment_us in range(50_000, 250_000, 40_000):
        outcomes = Outcomes()
        replica = cluster.replicas["CA"]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(flood, cluster, outcomes, "CA")
            await trio.sleep(moment_us / 1e6)
            cluster.disks["CA"].broken = True
        failure = cluster.failures.pop("CA")
        assert isinstance(failure, epaxos.StorageError)
        assert "Input/output error" in str(failure)
        with pytest.raises(epaxos.Rejected, match="closed"):
            await replica.propose(b"late")
        assert await cluster.replicas["VA"].propose(b"beside", writes=[b"other"])
        cluster.disks["CA"].broken = False
        await cluster.start("CA")
        await linked(cluster)
        await caught_up(cluster)
        machines = {name: machine.commands for name, machine in cluster.machines.items()}
        for commands in machines.values():
            assert {*outcomes.replies} <= {*commands}
            assert not {*outcomes.rejected} & {*commands}
            assert len({*commands} & {*outcomes.unknown, *outcomes.replies}) <= len(commands)
        await cluster.stop()
        for name in cluster.config.names:
            cluster.disks[name] = VirtualDisk(sync_us=1_000)
        await cluster.start()
        await linked(cluster)


def leave(cluster: Cluster, free_bytes: int | None, *names: str) -> None:
    """Have that much room on the disks of these replicas, or of all."""
    for name in names or cluster.config.names:
        cluster.disks[name].free_bytes = free_bytes


async def test_replicas_with_full_disks_serve_reads_and_reject_writes_until_there_is_room(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    outcomes = Outcomes()
    for number, (free_bytes, pressure) in enumerate([(5 * 10**9, 1), (10**8, 2), (None, 0)]):
        leave(cluster, free_bytes)
        await trio.sleep(2)
        for name, replica in cluster.replicas.items():
            disk = replica.status()["disk"]
            assert disk["shortage"] == pressure
            assert ("MB are left on the disk" in disk["advice"]) is (free_bytes is not None)
            await outcomes.propose(replica, b"%d %s" % (number, name.encode()))
            assert await replica.read(b"?", reads=[b"k"]) == b"%d" % len(outcomes.replies)
    assert outcomes.rejected == [b"1 CA", b"1 VA", b"1 IR"] and len(outcomes.replies) == 6
    for name, replica in cluster.replicas.items():
        told = [event["event"] for event in cluster.events(name) if event["event"].startswith("disk_")]
        assert told == ["disk_low", "disk_full", "disk_has_room"]
        assert replica.incarnation == 1
    await caught_up(cluster)
    outcomes.check(cluster)
    await quiet(cluster)


async def test_a_replica_with_no_free_disk_space_stalls_and_loses_nothing(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    await come_near(cluster)
    outcomes = Outcomes()
    for free_bytes in range(0, 5_000, 1_000):
        async with trio.open_nursery() as nursery:
            for number in range(200):
                nursery.start_soon(outcomes.propose, cluster.replicas["CA"], b"%d %d" % (free_bytes, number))
                await trio.sleep(0.001)
                if number == 100:
                    leave(cluster, free_bytes, "CA")
        await outcomes.propose(cluster.replicas["CA"], late := b"late %d" % free_bytes)
        assert outcomes.unknown and late in outcomes.rejected
        await outcomes.propose(cluster.replicas["VA"], b"beside %d" % free_bytes)
        leave(cluster, None, "CA")
        await trio.sleep(2)
        await outcomes.propose(cluster.replicas["CA"], b"after %d" % free_bytes)
        assert b"after %d" % free_bytes in outcomes.replies
    await caught_up(cluster)
    outcomes.check(cluster)
    await quiet(cluster)


async def test_a_disk_failure_during_further_writes_stops_the_replica_with_one_error(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    for _ in range(10):  # trio draws who is first: the one who learns that it failed, or the one who writes
        disk, outcomes = cluster.disks["CA"], Outcomes()
        disk.stick()
        disk.broken = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outcomes.propose, cluster.replicas["CA"], b"first")
            await trio.sleep(1)
            disk.release()
            nursery.start_soon(outcomes.propose, cluster.replicas["CA"], b"second")
        await cluster.ended("CA")
        assert isinstance(cluster.failures.pop("CA"), epaxos.StorageError)
        assert not outcomes.replies
        disk.broken = False
        await cluster.start("CA")


async def test_peer_links_are_not_read_while_the_disk_backlog_is_too_large(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    outcomes = Outcomes()
    disk = cluster.disks["IR"]
    disk.backlog_bytes_max = 8_000_000
    disk.stick()
    for number in range(250):
        await outcomes.propose(cluster.replicas["CA"], b"%d " % number + bytes(50_000))
    assert len(outcomes.replies) == 250
    assert not cluster.failures
    disk.release()
    await linked(cluster)
    await caught_up(cluster)
    outcomes.check(cluster)
    await quiet(cluster)


async def test_clients_are_rejected_as_busy_while_the_disk_backlog_is_too_large(
    autojump_clock: MockClock, cluster: Cluster
) -> None:
    outcomes = Outcomes()
    disk = cluster.disks["CA"]
    disk.backlog_bytes_max = 8_000_000
    disk.stick()
    async with trio.open_nursery() as nursery:
        for number in range(200):
            key = b"%d" % number
            nursery.start_soon(outcomes.propose, cluster.replicas["CA"], key + bytes(50_000), key)
            await trio.sleep(0.01)
        assert 20 < len(outcomes.rejected) < 180
        assert not outcomes.replies
        assert not cluster.failures
        disk.release()
    await outcomes.propose(cluster.replicas["CA"], b"later")
    assert len(outcomes.replies) == 201 - len(outcomes.rejected)
    await caught_up(cluster)
    for machine in cluster.machines.values():
        assert {*machine.commands} == {*outcomes.replies}
    await quiet(cluster)
