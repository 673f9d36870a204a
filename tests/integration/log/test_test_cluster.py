"""`epaxos.testing.cluster`, under trio, asyncio and `with`."""

import asyncio
from datetime import datetime, timedelta
from functools import partial

import pytest
import trio

import epaxos
from epaxos.testing import cluster as open_test_cluster
from tests.support.cluster import History


async def lead_a_life(opening):
    async with opening as cluster:
        await cluster.stop("IR")
        assert list(cluster.replicas) == ["CA", "VA"]
        assert await cluster.replicas["CA"].propose(b"one", retry_s=30) == b"1"
        await cluster.start("IR")
        await cluster.isolate("VA")
        assert await cluster.replicas["IR"].propose(b"two", retry_s=30) == b"2"
        assert await cluster.replicas["VA"].read(lambda machine: len(machine.commands), stale=True) < 2
        await cluster.heal()
        await cluster.replace_disk("CA")
        assert [each.result async for each in cluster.replicas["CA"].log(follow=False)] == [b"1", b"2"]


@pytest.mark.trio
async def test_cluster_under_trio(autojump_clock):
    await lead_a_life(open_test_cluster(History, round_trip_ms=60))


def test_cluster_under_asyncio():
    asyncio.run(lead_a_life(open_test_cluster(History)))


class Watch(epaxos.Replicated):
    def __init__(self, laps: int = 0) -> None:
        self.laps = laps

    @epaxos.writes
    def lap(self) -> tuple[int, datetime]:
        self.laps += 1
        return self.laps, epaxos.now()

    @epaxos.reads
    def time(self) -> datetime:
        return epaxos.now()


async def keep_time(opening):
    async def advance_and_lap(site, step):
        before = await cluster.replicas[site].time()
        await cluster.advance(seconds=step.total_seconds())
        assert step <= await cluster.replicas[site].time() - before < step + timedelta(minutes=2)
        laps, time = await cluster.replicas[site].lap()
        assert time - before >= step
        return laps

    async with opening as cluster:
        assert await advance_and_lap("CA", timedelta(minutes=11)) == 1
        await cluster.stop("CA")
        assert await advance_and_lap("VA", timedelta(days=400)) == 2
        await cluster.replace_disk("CA")
        await cluster.isolate("VA")
        assert await advance_and_lap("CA", timedelta(hours=1)) == 3
        await cluster.heal()
        assert await advance_and_lap("VA", timedelta(milliseconds=500)) == 4
        calls = epaxos.follow(cluster.replicas["IR"], after="")
        assert [(await anext(calls)).site for _ in range(4)] == ["CA", "VA", "CA", "VA"]


@pytest.mark.trio
@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_cluster_of_an_object_advances_its_clock_under_trio(autojump_clock, protocol):
    await keep_time(open_test_cluster(Watch, protocol=protocol, round_trip_ms=60))


def test_cluster_of_an_object_under_asyncio_and_with():
    async def awaited():
        async with open_test_cluster(Watch, sites=["CA"]) as cluster:
            await cluster.advance(minutes=1)
            return await cluster.replicas["CA"](Watch.lap)

    assert asyncio.run(awaited())[0] == 1
    with open_test_cluster(partial(Watch, 7), sites=["CA"]) as cluster:
        assert cluster.replicas["CA"].lap()[0] == 8
        with pytest.raises(ValueError, match="only advance"):
            cluster.advance(minutes=-1)


def test_cluster_blocks_under_with_and_refuses_wrong_names():
    with open_test_cluster(sites=["east"]) as cluster:
        cluster.replicas["east"].append(b"one")
        for method in (cluster.stop, cluster.start, cluster.isolate, cluster.replace_disk):
            with pytest.raises(epaxos.ConfigError, match="no site 'CA', only east"):
                method("CA")
        with pytest.raises(epaxos.ConfigError, match="runs already"):
            cluster.start("east")
        with pytest.raises(epaxos.Rejected, match="no other site"):
            cluster.replace_disk("east")
        cluster.stop()
        cluster.start()
        assert [each.payload for each in cluster.replicas["east"].log(follow=False)] == [b"one"]


@pytest.mark.trio
async def test_cluster_raises_the_error_of_a_replica(autojump_clock):
    with pytest.raises(epaxos.MachineError, match="boom"):
        async with open_test_cluster(History, sites=["CA"]) as cluster:
            with pytest.raises(epaxos.Unknown):
                await cluster.replicas["CA"].propose(b"boom")
            await trio.sleep(10)


@pytest.mark.trio
async def test_cluster_passes_on_a_failed_assertion_as_it_is(autojump_clock):
    with pytest.raises(AssertionError):
        async with open_test_cluster():
            raise AssertionError
