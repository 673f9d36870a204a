"""Workers that block on a queue lose no job when their site is cut off for longer than the deadline of a command."""

import pytest
import trio

from epaxos.node.config import Config
from tests.support.gateway import Site, ask, open_sites, said, settled, words

pytestmark = pytest.mark.trio

OUTAGE_S = 15


@pytest.fixture(params=["epaxos", "raft"])
def config(request, cluster_text):
    return Config.parse(cluster_text(3), overrides=[f'protocol="{request.param}"'])


async def poll_in_an_outage(sites, polls):
    """Cut off IR just as its workers poll, and return when all of them have an error."""
    await trio.sleep(1)
    workers = [sites.call("IR") for _ in polls]
    for wire in *sites.cluster.network.wires("IR", "CA"), *sites.cluster.network.wires("IR", "VA"):
        wire.stall()
    for worker, poll in zip(workers, polls, strict=True):
        await worker.send_all(words(poll))
    await trio.sleep(OUTAGE_S)
    for worker in workers:
        assert (await said(worker)).startswith((b"-UNKNOWN", b"-NOQUORUM"))
    return workers


async def heal(sites):
    sites.cluster.network.heal()
    await trio.sleep(10)


async def test_idle_workers_take_no_job_that_is_pushed_after_their_polls(autojump_clock, config):
    async with open_sites(config) as sites:
        producer = sites.call("CA")
        await ask(producer, "xgroup create s g $ mkstream")
        polls = "brpop l other 1", "blmove m to left left 1", "xreadgroup group g c noack block 1000 streams s >"
        await poll_in_an_outage(sites, polls)
        for push in "lpush l a", "expire l 600", "lpush m b", "xadd s * job c":
            await ask(producer, push)
        await heal(sites)
        assert await ask(producer, "persist l") == await ask(producer, "llen m") == b":1\r\n"
        assert b"job" in await ask(producer, "xreadgroup group g c streams s >")


async def test_pops_that_execute_after_their_deadlines_go_back(autojump_clock, config):
    async with open_sites(config) as sites:
        producer = sites.call("CA")
        await ask(producer, "rpush l a b c d")
        await ask(producer, "zadd z 1 a")
        worker, *_ = await poll_in_an_outage(sites, ("brpop l 1", "blmpop 1 1 l left count 2", "bzpopmin z 1"))
        with trio.fail_after(1):  # a stale read does not wait for the late pop of its connection
            assert (await ask(worker, "epaxos stale llen l")).endswith(b":4\r\n")
        await heal(sites)
        assert (await ask(producer, "llen l"), await ask(producer, "zcard z")) == (b":4\r\n", b":1\r\n")


async def test_a_new_epoch_does_not_propose_a_pop_after_its_deadline(autojump_clock, config):
    async with open_sites(config) as sites:
        await ask(sites.call("CA"), "rpush l a")
        await poll_in_an_outage(sites, ["blmove l to left left 1"])
        await sites.cluster.replicas["CA"].switch_protocol("paxos")
        await heal(sites)
        assert await ask(sites.call("IR"), "llen l") == b":1\r\n"


async def test_a_push_back_keeps_the_last_job_although_its_list_was_deleted(autojump_clock, nursery):
    """The pop has removed the list, so the `DEL` finds nothing, and leaves no trace that a push-back could see."""
    site = Site(nursery)
    await site.ask("rpush l a")
    site.replica.holding = True
    await (await site.client("blpop l 0")).aclose()
    deleter = await site.client("del l")
    site.replica.holding = False
    site.replica.answer(1)
    site.replica.answer(2)
    await settled()
    assert await said(deleter) == b":0\r\n"
    assert await site.ask("llen l") == b":1\r\n"


async def test_a_push_back_keeps_a_newer_score(autojump_clock, nursery):
    site = Site(nursery)
    await site.ask("zadd z 1 a")
    site.replica.holding = True
    await (await site.client("bzpopmin z 0")).aclose()
    await site.client("zadd z 500 a")
    site.replica.holding = False
    site.replica.answer(1)
    site.replica.answer(2)
    await settled()
    assert site.attempts[3:] == ["ZADD z"]
    assert await site.ask("zscore z a") == b"$3\r\n500\r\n"


async def test_flushall_wakes_xreadgroup(autojump_clock, nursery):
    site = Site(nursery)
    await site.ask("xgroup create s g $ mkstream")
    consumer = await site.client("xreadgroup group g c block 0 streams s >")
    await site.ask("flushall")
    assert (await said(consumer)).startswith(b"-UNBLOCKED")
