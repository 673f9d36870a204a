"""Replicas that work, but slowly, as clients and operators see them. Times are virtual."""

from collections.abc import Iterable

import pytest
import trio
from trio.testing import MockClock

from epaxos.cli.status import troubles
from epaxos.client import Client
from epaxos.node.observe.health import Health
from epaxos.testing.virtual.cluster import open_cluster
from tests.conftest import MakeConfig
from tests.support.cluster import Cluster, History, come_near, linked, running, until
from tests.support.members import put
from tests.support.silence import World, world

__all__ = ["world"]

pytestmark = pytest.mark.trio

SLOW_US = 600_000
NAMES = ("CA", "VA", "IR")


def why_not_ready(cluster: Cluster) -> dict[str, str]:
    return {name: why for name, replica in cluster.replicas.items() if (why := replica.status()["not_ready_reason"])}


def set_syncs(cluster: Cluster, names: Iterable[str], sync_us: int) -> None:
    for name in names:
        cluster.disks[name].sync_us = sync_us


async def write(cluster: Cluster, names: Iterable[str], seconds: float) -> set[str]:
    """Write one key five times a second at each of these replicas. Return those that were not ready at some time."""
    not_ready: set[str] = set()
    async with trio.open_nursery() as nursery:
        for _ in range(round(5 * seconds)):
            for name in names:
                nursery.start_soon(put, cluster, name)
            await trio.sleep(0.2)
            not_ready |= why_not_ready(cluster).keys()
    return not_ready


async def test_a_replica_whose_disk_lags_says_so_until_it_is_fast_or_idle(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(3)) as cluster:
        for is_repaired in (True, False):
            set_syncs(cluster, ["CA"], SLOW_US)
            assert await write(cluster, ["VA"], 6) == {"CA"}
            assert why_not_ready(cluster)["CA"].startswith("its disk takes ")
            assert cluster.events("CA", "not_ready")[-1]["text"].startswith("its disk takes ")
            if is_repaired:
                set_syncs(cluster, ["CA"], 1_000)
                await write(cluster, ["VA"], 2)
            else:
                await trio.sleep(55)  # one checkpoint comes first, which compares the states
            assert why_not_ready(cluster) == {}


@pytest.mark.parametrize(("n", "slow"), [(3, 3), (3, 2), (5, 5)])
async def test_no_disk_lags_unless_a_majority_is_faster(
    autojump_clock: MockClock, make_config: MakeConfig, n: int, slow: int
) -> None:
    async with running(make_config(n)) as cluster:
        await write(cluster, cluster.config.names, 1)
        set_syncs(cluster, cluster.config.names[:slow], SLOW_US)
        await write(cluster, cluster.config.names[:1], 5)
        assert why_not_ready(cluster) == {}


async def test_writes_of_a_hot_key_succeed_although_all_disks_turn_slow(
    autojump_clock: MockClock, make_config: MakeConfig
) -> None:
    async with running(make_config(3)) as cluster:
        await write(cluster, NAMES, 1)
        set_syncs(cluster, NAMES, 500_000)
        await write(cluster, NAMES, 3)
        assert await put(cluster, "CA") == 3 * 5 * (1 + 3) + 1


async def test_one_stall_does_not_count_as_lag(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    async with running(make_config(3)) as cluster:
        await write(cluster, ["VA"], 1)
        cluster.disks["CA"].stick()
        assert not await write(cluster, ["VA"], 1.4)
        cluster.disks["CA"].release()
        assert not await write(cluster, ["VA"], 2)


async def slow_writes(kv: Client, seconds: int) -> list[int]:
    """Write five times a second. Return the seconds in which writes began that took longer than a slow sync."""
    found = []

    async def one(number: int) -> None:
        began_s = trio.current_time()
        await kv.set(f"k{number}", "v")
        if trio.current_time() - began_s > SLOW_US / 1e6:
            found.append(number // 5)

    async with trio.open_nursery() as nursery:
        for number in range(5 * seconds):
            nursery.start_soon(one, number)
            await trio.sleep(0.2)
    return found


async def test_a_client_leaves_a_lagging_disk_and_returns_once_it_is_fast(
    autojump_clock: MockClock, world: World
) -> None:
    def own_batches() -> int:
        return int(world.cluster.replicas["CA"].status()["detail"]["fast"])

    await come_near(world.cluster)
    async with world.client("CA") as kv:
        await kv.set("k", "v")
        set_syncs(world.cluster, ["CA"], SLOW_US)
        assert max(await slow_writes(kv, 20)) < 7
        set_syncs(world.cluster, ["CA"], 1_000)
        before = own_batches()
        for _ in range(60):
            await kv.set("k", "v")
            await trio.sleep(1)
        assert own_batches() > before


async def test_status_and_log_name_a_late_member(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    async with running(make_config(3)) as cluster:
        while not all(replica.status()["detail"]["core"] for replica in cluster.replicas.values()):
            await write(cluster, NAMES, 1)
        await write(cluster, NAMES, 2)
        late, other = (NAMES[lane] for lane in cluster.replicas["CA"].status()["detail"]["core"])
        well = [name for name in NAMES if name != late]
        set_syncs(cluster, [late], 400_000)
        await write(cluster, well, 4)
        status = cluster.replicas[other].status()
        assert status["detail"]["late"] == [NAMES.index(late)]
        assert [line.partition(",")[0] for line in troubles(status, [status])] == [f"its hot keys avoid {late}"]
        unlinked = status | {"peers": status["peers"] | {late: {"up": False}}}
        assert not [*troubles(unlinked, [unlinked, {"name": late, "error": "no answer"}])]
        assert [event["text"].partition(":")[0] for event in cluster.events(other, "peer_late")] == [late]
        set_syncs(cluster, [late], 1_000)
        await write(cluster, well, 5)
        assert [event["text"] for event in cluster.events(other, "peer_late_ended")] == [late]


async def test_a_voter_whose_execution_lags_says_so_itself(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    async with running(make_config(3)) as cluster:
        await put(cluster, "IR")
        runner = cluster.replicas["IR"]._driver.engine._runner
        with pytest.MonkeyPatch.context() as patch:
            receive = type(runner).receive
            patch.setattr(type(runner), "receive", lambda self, item: self is runner or receive(self, item))
            await write(cluster, ["CA"], 4)
            assert Health.at(cluster.replicas["IR"].status()).faults["IR"].startswith("it is catching up: ")
        await until(lambda: not why_not_ready(cluster))


async def test_a_new_cluster_far_apart_chooses_a_core_once(autojump_clock: MockClock, make_config: MakeConfig) -> None:
    async with running(make_config(3)) as cluster:
        cluster.network.delay(us=40_000)
        await until(lambda: all(replica.status()["detail"]["core"] for replica in cluster.replicas.values()))
        await cluster.replicas["CA"].switch_protocol("raft")
        await cluster.replicas["CA"].switch_protocol("epaxos")
        await trio.sleep(20)
        assert [replica.status()["epoch"] for replica in cluster.replicas.values()] == [3] * 3


async def test_a_new_cluster_chooses_its_fixed_quorum_between_idle_ticks(autojump_clock, make_config):
    """At round trips of a second, an idle replica ticks only every 16 s."""
    async with open_cluster(make_config(3), History) as cluster:
        cluster.network.delay(us=500_000)
        await cluster.start()
        await linked(cluster)
        await trio.sleep(12)
        assert all(replica.status()["detail"]["core"] for replica in cluster.replicas.values())
