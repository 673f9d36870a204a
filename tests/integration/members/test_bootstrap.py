"""A cluster begins once all its voters have met with empty directories, and gets an id of its own."""

from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.node.observe.health import Health, broken_links
from epaxos.storage.identity import OLDEST_VERSION
from epaxos.testing.virtual.cluster import open_cluster
from epaxos.testing.virtual.disk import VirtualDisk
from tests.conftest import WITHIN_S, MakeConfig
from tests.support.cluster import Cluster, History, cut_off, linked, refuse_calls, running, set_world, until
from tests.support.members import join, named, put, start_early, wipe

pytestmark = pytest.mark.trio


def reason(cluster: Cluster, name: str) -> str:
    return str(cluster.replicas[name].status()["not_ready_reason"])


def ids(cluster: Cluster) -> set[str]:
    return {replica.status()["cluster_id"] for replica in cluster.replicas.values()}


async def stop_before_it_stores(cluster: Cluster, name: str) -> None:
    """Start all voters. This one proposes the id like the others, and stops before its disk has that id."""
    await cluster.start(name)
    cluster.disks[name].stick()
    await cluster.start(*(each for each in cluster.config.names if each != name))
    await trio.sleep(10)
    await cluster.stop(name, cancel=True)
    cluster.disks[name].release()


async def test_empty_directories_wait_for_the_voter_that_has_the_data(autojump_clock, cluster):
    await put(cluster, "IR")
    await cluster.stop()
    await wipe(cluster, "CA", "VA")
    await trio.sleep(90)
    with pytest.raises(epaxos.Rejected, match="check the path and the mount"):
        await put(cluster, "CA")
    await cluster.start("IR")
    for name in "CA", "VA":
        await cluster.ended(name)
        assert "it restarts as a learner" in str(cluster.failures.pop(name))
        cluster.launch(name)  # a replica with a factory of machines does that by itself
    await trio.sleep(5)
    assert sorted(named(cluster, "IR", "learner").split()) == ["CA", "VA"]
    assert cluster.machines["IR"].commands == [b"x"]
    assert "stop all replicas, and empty all directories" in cluster.events("CA", "not_ready")[-1]["text"]


@pytest.mark.parametrize("retry_s", [None, 20])
async def test_status_and_call_name_the_missing_voter(autojump_clock, idle, retry_s):
    await idle.start("CA", "VA")
    with pytest.raises(epaxos.Rejected) as rejected:
        await idle.replicas["CA"].propose(b"x", retry_s=retry_s)
    assert f"CA has not reached IR at {idle.config.replica('IR').peer}. To begin without" in reason(idle, "CA")
    assert reason(idle, "CA") in str(rejected.value)
    with pytest.raises(epaxos.Rejected, match="CA has not reached IR"):
        await idle.replicas["CA"].read(lambda machine: None, reads=[b"k"], retry_s=retry_s)
    assert ids(idle) == {""}
    statuses = [replica.status() for replica in idle.replicas.values()]
    assert not [*broken_links(statuses[0], statuses)], "CA does reach VA"
    assert not idle.events("CA", "peer_refused")
    await idle.start("IR")
    assert await put(idle, "CA") == 1


async def test_blocked_link_is_named_at_every_voter_and_no_disk_is_bound(autojump_clock, idle):
    idle.network.cut("CA", "IR")
    await idle.start()
    await trio.sleep(60)
    assert "CA has not reached IR" in reason(idle, "CA")
    assert "IR has not reached CA" in reason(idle, "IR")
    assert "CA has not reached IR" in reason(idle, "VA") or "IR has not reached CA" in reason(idle, "VA")
    assert not any(disk.met for disk in idle.disks.values()), "the files can still be corrected"


@pytest.mark.parametrize("calls", [[("CA", "IR"), ("VA", "IR")], [("IR", "CA"), ("IR", "VA")]])
async def test_voter_behind_a_one_way_firewall_lets_the_others_begin(autojump_clock, idle, monkeypatch, calls):
    refuse_calls(idle, monkeypatch, *calls)
    await idle.start()
    assert await put(idle, "CA") == 1


async def test_no_write_is_acknowledged_until_every_voter_has_stored_the_id(autojump_clock, idle):
    """Otherwise IR would later bootstrap a second cluster with two emptied directories."""
    await stop_before_it_stores(idle, "IR")
    await idle.stop("CA")
    await idle.start("CA")
    with pytest.raises(epaxos.Rejected, match="CA waits for IR"):
        await put(idle, "CA")
    await idle.start("IR")
    assert await put(idle, "CA") == 1
    assert len(ids(idle)) == 1


async def test_voter_that_loses_its_disk_during_the_bootstrap_is_replaced(autojump_clock, idle):
    await stop_before_it_stores(idle, "IR")
    idle.disks["IR"] = VirtualDisk()
    idle.launch("IR")
    assert await put(idle, "CA") == 1
    assert idle.replicas["CA"].cluster_version == idle.replicas["CA"].status()["newest_version"]
    await idle.replicas["CA"].replace_member("IR")
    await until(lambda: "IR" in idle.replicas)
    assert await put(idle, "IR") == 2


async def test_directory_with_an_id_that_no_peer_has_seen_is_told_to_give_way(autojump_clock, idle):
    await idle.start("VA", "IR")
    for name in "VA", "IR":
        idle.disks[name].stick()
    await idle.start("CA")
    await until(lambda: idle.disks["CA"].met)
    await idle.stop(cancel=True)
    for disk in idle.disks.values():
        disk.release()
    unmounted, idle.disks["CA"] = idle.disks["CA"], VirtualDisk()
    await idle.start()
    await put(idle, "VA")
    await idle.stop("CA")
    idle.disks["CA"] = unmounted
    await idle.start("CA")
    assert "VA IR began another cluster. Move the directory of CA aside" in reason(idle, "CA")
    assert await put(idle, "VA") == 2


async def test_health_judges_by_the_voters_that_have_an_id(autojump_clock, cluster):
    cut_off(cluster, "CA")
    await wipe(cluster, "CA")
    await trio.sleep(60)
    health = Health.of([cluster.replicas[name].status() for name in cluster.config.names])
    assert health.writable == ["VA", "IR"]
    assert "cluster id" not in str(health.faults)


@pytest.mark.parametrize("sizes", [(3, 3, 5, 5, 5), (4, 3, 3), (3, 5, 5, 5, 5)])
async def test_voters_with_different_files_bootstrap_nothing(autojump_clock, make_config, sizes):
    async with open_cluster(make_config(5), History) as cluster:
        set_world(cluster)
        for name, size in zip(cluster.config.names, sizes, strict=False):
            cluster.files[name] = make_config(size)
            await cluster.start(name)
        await trio.sleep(5)
        assert ids(cluster) == {""}
        assert "see its events `peer_refused`" in reason(cluster, "VA")
        assert "number of replicas" in str(cluster.events("VA", "peer_refused"))


@pytest.mark.parametrize("n", [1, 2, 3])
async def test_id_lasts_through_restarts_and_differs_in_a_cluster_that_is_created_anew(autojump_clock, make_config, n):
    async with running(make_config(n)) as cluster:
        await put(cluster, "CA")
        position = await cluster.replicas["CA"].position(key=b"k")
        (first,) = ids(cluster)
        await cluster.stop()
        await cluster.start()
        assert ids(cluster) == {first}
        await cluster.stop()
        cluster.disks.update({name: VirtualDisk() for name in cluster.config.names})
        await cluster.start()
        await put(cluster, "CA", b"y")
        (second,) = ids(cluster)
        assert len({first, second, cluster.config.cluster}) == 3
        with pytest.raises(epaxos.LogTruncated, match="another cluster"):
            await cluster.replicas["CA"].log(position, key=b"k").poll(5)


async def test_positions_from_before_the_bootstrap_stay_valid(autojump_clock, idle):
    await idle.start("CA")
    replica = idle.replicas["CA"]
    entries = replica.log("")
    assert await entries.poll(1) is None
    positions = (await replica.snapshot()).position, entries.position, replica._executed_position()
    await idle.start("VA", "IR")
    await put(idle, "CA")
    for position in positions:
        assert [entry.payload async for entry in replica.log(position, follow=False)] == [b"x"]


@pytest.mark.parametrize("key", [None, b"k"])
async def test_position_that_has_waited_for_the_bootstrap_is_valid(autojump_clock, idle, key):
    await idle.start("CA")
    replica = idle.replicas["CA"]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(idle.start, "VA", "IR")
        position = await replica.position(key=key)
    await replica.propose(b"first", writes=[b"k"], retry_s=60)
    assert [entry.payload async for entry in replica.log(position, key=key, follow=False)] == [b"first"]


async def test_older_cluster_keeps_its_name_as_id_and_takes_its_late_site(autojump_clock, idle):
    await start_early(idle, "CA", "VA")
    await put(idle, "CA")
    await idle.stop()
    await idle.start("CA", "IR")
    await linked(idle)
    assert await put(idle, "IR") == 2
    assert ids(idle) == {idle.config.cluster}


@pytest.mark.parametrize("calls", [[], [("IR", "CA"), ("IR", "VA")]])
async def test_late_site_does_not_finish_an_upgrade(autojump_clock, idle, monkeypatch, calls):
    for name in "CA", "VA":
        idle.disks[name].agreed = OLDEST_VERSION
    await start_early(idle, "CA", "VA")
    refuse_calls(idle, monkeypatch, *calls)
    await idle.start("IR")
    await trio.sleep(5)
    assert ids(idle) == {idle.config.cluster}
    assert [disk.agreed for disk in idle.disks.values()] == [OLDEST_VERSION] * 3, "each can go back"
    assert idle.replicas["CA"].finish_upgrade() == ""
    await until(lambda: idle.disks["IR"].agreed > OLDEST_VERSION)


@pytest.mark.parametrize("n", [1, 2])
async def test_cluster_begins_on_the_same_directories_without_the_missing_site(tmp_path, cluster_text, n):
    ports = free_ports(6)

    def opening(name, size):
        config = epaxos.Config.parse(cluster_text(3, ports=ports))
        config = replace(config, replicas=config.replicas[:size])
        return epaxos.open_replica(config, name, History(), data=tmp_path / name)

    for size in 3, n:
        async with AsyncExitStack() as stack:
            ca, *_ = [await stack.enter_async_context(opening(name, size)) for name in ("CA", "VA")[:size]]
            if size == 3:
                assert "CA has not reached IR" in ca.status()["not_ready_reason"]
            else:
                assert await ca.propose(b"x", retry_s=WITHIN_S) == b"1"
                assert ca.status()["cluster_id"] not in ("", ca.config.cluster)


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_a_wiped_sole_initial_member_joins_the_cluster_that_has_grown(
    autojump_clock: MockClock, make_config: MakeConfig, protocol: str
) -> None:
    async with running(replace(make_config(1), protocol=protocol)) as cluster:
        join(cluster, "VA")
        join(cluster, "IR")
        await cluster.replicas["CA"].add_members("VA", "IR")
        await put(cluster, "CA")
        await cluster.stop("CA")
        await trio.sleep(10)  # the pauses between the calls reach their limit
        cluster.disks["CA"] = VirtualDisk(sync_us=1_000)
        cluster.network.delay(us=1_000_000)
        cluster.launch("CA")
        await trio.sleep(0.1)
        await cluster.stop("CA")  # an interrupted first start leaves the disk as empty as it was
        cluster.network.delay(us=20_000)
        await trio.sleep(10)
        cluster.launch("CA")
        await until(lambda: cluster.failures or named(cluster, "VA", "learner"))
        assert not cluster.failures
        await cluster.replicas["VA"].replace_member("CA")
        await until(lambda: "CA" in cluster.replicas)
        assert await put(cluster, "CA") == 2


async def test_a_sole_initial_member_with_records_waits_for_no_caller(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(1)) as cluster:
        await put(cluster, "CA")
        await cluster.stop()
        began_s = trio.current_time()
        await cluster.start()
        assert trio.current_time() - began_s < cluster.config.limits.reconnect_max_ms / 1_000
