"""A key costs its own entries, and not the whole log. Its followers share one reader."""

import gc
import random
import tracemalloc

import pytest
import trio

import epaxos
from epaxos.engine.apply import applied_log
from epaxos.engine.batching.memory.pressure import Pressure
from epaxos.engine.log import key_index
from epaxos.engine.log.log_history import History
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.node.config.limits import LimitsConfig
from epaxos.node.health import heap
from epaxos.storage.records import corrupt_record_error
from epaxos.testing import cluster as open_test_cluster

pytestmark = pytest.mark.trio


@pytest.fixture
def batches_read(monkeypatch):
    found = []
    real = History.read

    def read(*arguments):
        batches, end = real(*arguments)
        found.extend(batches)
        return batches, end

    monkeypatch.setattr(History, "read", read)
    return found


async def payloads(replica, key, after=""):
    return [each.payload async for each in replica.log(after, key=key, follow=False)]


@pytest.mark.parametrize("is_fetched", [False, True])
async def test_loads_through_the_index_equal_the_whole_log(autojump_clock, monkeypatch, is_fetched):
    monkeypatch.setattr(key_index, "STRETCH_BYTES", 64)
    rng = random.Random(1)
    keys = [b"", *(b"key %d" % number for number in range(12))]
    async with open_test_cluster(limits={"checkpoint_bytes": 65_536, "log_bytes": "all"}) as cluster:
        for turn in range(60):
            ca = cluster.replicas["CA"]
            await ca.propose_many((rng.randbytes(1500), rng.sample(keys, rng.randint(0, 2))) for _ in range(3))
            if is_fetched and turn == 40:
                await cluster.replace_disk("CA")
            elif turn % 4 == 0:  # readers begin anywhere, so the index has gaps
                key = rng.choice(keys)
                await payloads(ca, key, await ca.position(key=key))
        await trio.sleep(5)
        whole = [each async for each in ca.log(follow=False)]
        assert bool(ca.dispatcher.driver.engine.checkpoints.snapshots.oldest) == is_fetched
        for key in 2 * keys:
            entries = [each async for each in ca.log(key=key, follow=False)]
            assert [each.id for each in entries] == [each.id for each in whole if key in each.keys] != []
            assert await payloads(ca, key, entries[1].position) == [each.payload for each in entries[2:]]


async def test_a_second_load_reads_only_the_batches_of_its_key(autojump_clock, batches_read):
    async with open_test_cluster(sites=["CA"], limits={"checkpoint_bytes": 65_536}) as cluster:
        ca = cluster.replicas["CA"]
        for number in range(300):
            await ca.append(b"%d" % number + bytes(500), key=b"%d" % (number % 100))
        await payloads(ca, b"another key")
        batches_read.clear()
        assert [each.rstrip(b"\0") for each in await payloads(ca, b"7")] == [b"7", b"107", b"207"]
        assert len(batches_read) < 10


async def test_a_load_raises_log_truncated_at_damage_that_came_after_indexing(autojump_clock, monkeypatch):
    def scan(store, first, last):
        for key, value in real_scan(store, first, last):
            if key == rotten:
                raise corrupt_record_error(key)
            yield key, value

    engine, internal = LimitsConfig.engine, INTERNAL_LIMITS._replace(kept_checkpoints=4)
    monkeypatch.setattr(LimitsConfig, "engine", lambda limits: engine(limits)._replace(internal=internal))
    async with open_test_cluster(sites=["CA"]) as cluster:
        ca = cluster.replicas["CA"]
        driver = ca.dispatcher.driver
        for number in range(20):
            await ca.append(b"%d" % number, key=b"k" if number in (2, 19) else b"other")
            if number == 2:
                rotten = applied_log.scc_key(applied_log.APPLIED, driver.engine.applier.sccs)
            await ca.snapshot(fresh=True)
        assert await payloads(ca, b"k") == [b"2", b"19"]
        real_scan = type(driver.store).scan
        monkeypatch.setattr(type(driver.store), "scan", scan)
        with pytest.raises(epaxos.LogTruncated, match="damaged"):
            await payloads(ca, b"k")


async def test_the_memory_limit_counts_the_index(autojump_clock, monkeypatch):
    """The process is taken to hold what it has allocated since the appends, since its real size varies too much."""

    async def is_full():
        gc.collect()
        driver.memory.set_limit(index_bytes * 3 // 4)  # the next turn measures
        await ca.barrier()
        return ca.status()["memory"]["shortage"] == Pressure.FULL

    keys = [b"%d" % number for number in range(1000)]
    index_bytes = 100 * len(keys) * 4
    async with open_test_cluster(sites=["CA"]) as cluster:
        ca = cluster.replicas["CA"]
        driver = ca.dispatcher.driver
        await ca.propose_many([(b"", keys)] * 100)
        monkeypatch.setattr(heap, "sizes", lambda: heap.Sizes(tracemalloc.get_traced_memory()[0], 0, 0))
        monkeypatch.setattr(heap, "allowed", lambda _: (1 << 40, "the machine"))
        monkeypatch.setattr(heap.FreedMemory, "measure", lambda *_: 0)
        tracemalloc.start()
        try:
            assert not await is_full()
            assert await payloads(ca, b"another key") == []
            assert await is_full()
            history = driver.engine.applied.history
            history.index.forget(history.last_cursor)
            assert not await is_full(), "something other than the index has filled the memory"
        finally:
            tracemalloc.stop()


async def test_followers_of_other_keys_read_nothing_but_pass_checkpoints(autojump_clock, batches_read):
    async def follow(entries):
        while True:
            got.append((await anext(entries)).payload)

    got = []
    async with open_test_cluster(sites=["CA"]) as cluster, trio.open_nursery() as nursery:
        ca = cluster.replicas["CA"]
        readers = [ca.log(key=b"%d" % number) for number in range(50)]
        for each in readers:
            nursery.start_soon(follow, each)
        await trio.sleep(1)
        batches_read.clear()
        for number in range(10):
            await ca.append(b"%d" % number, key=b"%d" % number)
            await trio.sleep(0.2)
        assert got == [b"%d" % number for number in range(10)] and len(batches_read) <= 20
        before = readers[-1].position
        await ca.snapshot(fresh=True)
        await trio.sleep(1)
        assert readers[-1].position != before
        nursery.cancel_scope.cancel()
