"""Local reads of replicated objects, in virtual time: they change only the latency."""

from contextlib import asynccontextmanager

import pytest
import trio

import epaxos
from epaxos.runtime.clock import now_us
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.cluster import DELAY_US, History, place, set_world

pytestmark = pytest.mark.trio


class Store(epaxos.ReplicatedDict):
    @epaxos.reads("key")
    def time(self, key: str) -> float:
        return epaxos.now().timestamp()

    @epaxos.reads("key")
    def has_begun(self, key: str) -> bool:
        return epaxos.now().year > 2000


@asynccontextmanager
async def leased(config):
    """Yield the network and the handles of three replicas, which all hold the prefix "k"."""

    async def serve(name, task_status):
        async with epaxos.replicate(Store, **place(cluster, name), admin=False) as handle:
            task_status.started(handle)
            await trio.sleep_forever()

    async with open_cluster(config, History) as cluster, trio.open_nursery() as nursery:
        set_world(cluster)
        handles = [await nursery.start(serve, name) for name in config.names]
        await epaxos.replica_of(handles[0]).local_reads("k")
        await trio.sleep(2)
        yield cluster.network, handles
        nursery.cancel_scope.cancel()


async def durations_us(*calls):
    """Make calls at once. Return how long each has taken."""
    took_us = {}

    async def timed(at, method, *args):
        await method(*args)
        took_us[at] = now_us() - began_us

    began_us = now_us()
    async with trio.open_nursery() as nursery:
        for at, call in enumerate(calls):
            nursery.start_soon(timed, at, *call)
    return [took_us[at] for at in range(len(calls))]


async def test_time_never_goes_back_for_a_reader(autojump_clock, make_config, monkeypatch):
    async with leased(make_config(3)) as (_, (ca, va, _)):
        dispatcher = epaxos.replica_of(va).dispatcher
        exact_ms = dispatcher.cluster_time_ms
        monkeypatch.setattr(dispatcher, "cluster_time_ms", lambda: exact_ms() - 2 * DELAY_US // 1_000)
        times = [await handle.time("k") for handle in (ca, va, ca, va)]
        assert times == sorted(times)


@pytest.mark.parametrize("other", ["unleased", "dirty", "timed"])
async def test_concurrent_reads_stay_local_alongside_others(autojump_clock, make_config, other):
    async with leased(make_config(3)) as (_, (ca, va, _)), trio.open_nursery() as nursery:
        if other == "dirty":
            await va.set("x", 0)
            nursery.start_soon(va.set, "k", 1)
            await trio.sleep(1.5 * DELAY_US / 1e6)
        slow = {"unleased": (ca.get, "x"), "dirty": (ca.get, "k"), "timed": (ca.time, "k")}[other]
        took_us = await durations_us(*10 * [slow], *((ca.has_begun, f"k{number}") for number in range(20)))
        assert min(took_us[:10]) > 0 and max(took_us[10:]) == 0


async def test_concurrent_writes_wait_for_no_holder_of_other_keys(autojump_clock, make_config):
    async with leased(make_config(3)) as (network, (ca, _, _)):
        await ca.set("x", 0)
        network.delay("CA", "IR", us=5 * DELAY_US)
        took_us = await durations_us(*((ca.set, f"{prefix}{number}", 1) for prefix in "kx" for number in range(10)))
        assert max(took_us[10:]) < 5 * DELAY_US < min(took_us[:10])
