"""Results above `RESULT_BYTES`: a retry gets them, a receipt frees them, and those of dead callers give way."""

import random
from dataclasses import replace

import pytest
import trio

import epaxos
from epaxos.engine.sessions.stamps import RESULT_BYTES
from epaxos.node.health import heap
from epaxos.testing import cluster as open_test_cluster
from tests.support.cluster import running
from tests.support.internal_limits import internal_limits
from tests.support.long_results import long_results
from tests.support.tills import Till

pytestmark = pytest.mark.trio

LONG_BYTES = 2 * RESULT_BYTES


def result_of(command):
    return random.Random(command).randbytes(LONG_BYTES)


class Printer(epaxos.VersionedMachine):
    """Counts its commands, and gives each a long result of its own."""

    count = 0

    def apply(self, command):
        self.count += 1
        return result_of(command)

    def save(self):
        return [b"%d" % self.count]

    def load(self, chunks):
        self.count = int(b"".join(chunks))


async def abandon(replica, count):
    """Leave so many sessions open, each with a long result."""
    for _ in range(count):
        async with replica.session(close=False) as session:
            await session.propose(b"print", writes=[b"k"], number=session.take())


async def call(replica, commands):
    if len(commands) > 1:
        return await replica.propose_many([(each, [b"k"]) for each in commands], retry_s=600)
    return [await replica.propose(commands[0], writes=[b"k"], retry_s=600)]


@pytest.mark.parametrize("size", [1, 3])
async def test_receipt_frees_long_results_everywhere_and_is_no_entry(autojump_clock, size):
    async with open_test_cluster(Printer) as sites:
        ca = sites.replicas["CA"]
        for turn in range(3):
            commands = [b"%d %d" % (turn, at) for at in range(size)]
            assert await call(ca, commands) == [*map(result_of, commands)]
            await trio.sleep(1)
            assert [*map(long_results, sites.replicas.values())] == [0, 0, 0]
        assert ca.status()["sessions"] == 1
        assert len([each async for each in ca.log(follow=False)]) == ca.machine.count == 3 * size


async def test_receipt_shares_its_number_with_no_command_through_outages(autojump_clock):
    async def keep_calling(name, size):
        for turn in range(12):
            commands = [b"%b %d %d" % (name.encode(), turn, at) for at in range(size)]
            assert await call(sites.replicas[name], commands) == [*map(result_of, commands)]
            await trio.sleep(rng.choice([0, 0, 0.05, 1]))

    rng = random.Random(1)
    async with open_test_cluster(Printer) as sites:
        async with trio.open_nursery() as nursery:
            for size in 1, 3:
                nursery.start_soon(keep_calling, "CA", size)
            for pause_s in 0.3, 15, 2:
                await trio.sleep(1 + rng.random())
                await sites.isolate("CA")
                await trio.sleep(pause_s)
                await sites.heal()
        assert await sites.replicas["VA"].read(lambda printer: printer.count, retry_s=60) == 12 * 4


@pytest.mark.parametrize("bound", ["the host", "limits.memory_bytes"])
async def test_long_results_of_dead_callers_take_an_eighth_of_the_memory(
    autojump_clock, make_config, monkeypatch, bound
):
    memory_bytes = 8 * 3 * LONG_BYTES
    config = make_config(1)
    monkeypatch.setattr(heap, "sizes", lambda: heap.Sizes(0, 0, 0))
    if bound == "the host":
        monkeypatch.setattr(heap, "allowed", lambda now: (memory_bytes, "the machine"))
    else:
        config = replace(config, limits=replace(config.limits, memory_bytes=memory_bytes))
    async with running(config, Printer) as cluster:
        await abandon(cluster.replicas["CA"], 5)
        assert long_results(cluster.replicas["CA"]) == 3


async def test_long_results_of_dead_callers_take_an_eighth_of_the_spare_disk(autojump_clock, make_config, monkeypatch):
    monkeypatch.setattr("epaxos.engine.space.Space.spare_bytes", 8 * 3 * LONG_BYTES)
    async with running(make_config(3), Printer) as cluster:
        await abandon(cluster.replicas["CA"], 5)
        await cluster.replicas["CA"].snapshot(fresh=True)
        await cluster.stop("CA")
        await cluster.start("CA")
        assert long_results(cluster.replicas["CA"]) == 3


@pytest.mark.parametrize("size_bytes", [100, LONG_BYTES])
async def test_database_keeps_its_results_through_a_restart(autojump_clock, make_config, tmp_path, size_bytes):
    class Wordy(Till):
        def apply(self, command):
            return super().apply(command).ljust(size_bytes)

    with internal_limits(results_bytes=1):
        async with running(make_config(1), lambda: Wordy(tmp_path / "till")) as cluster:
            async with cluster.replicas["CA"].session(close=False) as session:
                await cluster.replicas["CA"].propose(b"1", writes=[b"k"])
                number = session.take()
                result = await session.propose(b"7", writes=[b"k"], number=number)
            await cluster.machines["CA"].settled()
            await cluster.stop("CA", cancel=True)
            cluster.machines["CA"].close()
            await cluster.start("CA")
            async with cluster.replicas["CA"].session(resume=(session.id, 0)) as resumed:
                assert await resumed.propose(b"7", writes=[b"k"], number=number) == result
            assert cluster.machines["CA"].ran == []
            assert cluster.replicas["CA"].status()["checkpoints"]["snapshot_bytes"] == 0
        cluster.machines["CA"].close()
