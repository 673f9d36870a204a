"""An element that was popped for a blocked client is delivered or pushed back, once. Any other end is logged."""

import pytest
import trio

from epaxos.engine.batching.memory.pressure import MemoryFull
from epaxos.engine.precheck import CLIENTS_WAIT_PERCENT
from epaxos.engine.submission import Backlog, too_new
from epaxos.kv.machine import Kv
from epaxos.kv.parse.commands import plan
from epaxos.net.endpoint import DRAIN_S
from epaxos.node.membership.change import ChangeRequest
from epaxos.node.membership.steps import Job
from tests.support.fake_replica import request
from tests.support.filler import filler
from tests.support.gateway import Site, ask, receive_rest, settled, words
from tests.support.kv import LIMITS
from tests.support.kv_allowed import run
from tests.support.silence import world

__all__ = ["world"]  # the fixture
pytestmark = pytest.mark.trio

ONE = b":1\r\n"


async def popping(world, job=b"job"):
    """Return a worker at IR whose pop is under way."""
    await ask(world.call("CA"), "rpush jobs", job)
    await trio.sleep(1)
    await (worker := world.call("IR")).send_all(words("brpop jobs 0"))
    await trio.sleep(0.005)
    return worker


async def stop(gateway):
    await gateway.accept(await trio.open_tcp_listeners(0, host="127.0.0.1"), gateway.serve, trio.lowlevel.checkpoint)


@pytest.mark.parametrize("world", ["epaxos", pytest.param("raft", marks=pytest.mark.slow)], indirect=True)
@pytest.mark.parametrize("changes_epoch", [False, True])
@pytest.mark.parametrize("has_left", [False, True])
async def test_a_push_back_outlasts_an_outage(autojump_clock, world, monkeypatch, changes_epoch, has_left):
    await (await popping(world)).aclose()
    dispatcher, pushing = world.cluster.replicas["IR"].dispatcher, trio.Event()
    submit = dispatcher.submit

    def push(*request):
        if not pushing.is_set():
            for peer in "CA", "VA":
                world.cluster.network.wire(*((peer, "IR") if has_left else ("IR", peer))).stall()
        pushing.set()
        submit(*request)

    monkeypatch.setattr(dispatcher, "submit", push)
    await pushing.wait()
    await trio.sleep(0.2)
    world.cluster.network.cut("IR", "CA")
    world.cluster.network.cut("IR", "VA")
    await trio.sleep(15)
    if changes_epoch:
        await world.cluster.replicas["CA"].switch_protocol("paxos")
    world.heal("IR")
    await trio.sleep(10)
    assert await ask(world.call("CA"), "llen jobs") == ONE
    assert not world.gateways["IR"].blocked_clients.holds_elements


@pytest.mark.parametrize("size", [1, 500_000])
async def test_a_push_back_passes_the_memory_limit(autojump_clock, world, size):
    await (await popping(world, bytes(size))).aclose()
    driver = world.cluster.replicas["IR"].dispatcher.driver
    driver.post(MemoryFull(driver.engine.me, "full", 1 << 30))
    await trio.sleep(3)
    assert await ask(world.call("CA"), "llen jobs") == ONE
    assert (await ask(world.call("IR"), "rpush jobs new")).startswith(b"-OOM")


async def test_a_push_back_uses_the_reserve_of_the_disk(autojump_clock, world):
    await (await popping(world)).aclose()
    world.cluster.disks["IR"].free_bytes = 10_000_000
    await trio.sleep(3)
    assert await ask(world.call("CA"), "llen jobs") == ONE
    assert b"disk" in await ask(world.call("IR"), "brpop jobs 0")  # so push-backs cannot use the reserve up


@pytest.mark.parametrize("timeout_s", [10, 600])  # as that of `members replace`
async def test_a_removal_waits_for_a_slow_push_back(autojump_clock, world, nursery, timeout_s):
    driver = world.cluster.replicas["IR"].dispatcher.driver

    async def drain():
        with driver.membership.serving():
            await driver.membership.wait(takes_clients=False)
            await world.gateways["IR"].drain()

    async def be_busy():
        driver.post(Backlog(CLIENTS_WAIT_PERCENT))
        await trio.sleep(15)
        driver.post(Backlog(0))

    await (await popping(world)).aclose()
    nursery.start_soon(drain)
    nursery.start_soon(be_busy)
    await world.cluster.replicas["CA"].changes.carry_out(Job(ChangeRequest(remove=("IR",)), timeout_s))
    assert await ask(world.call("CA"), "llen jobs") == ONE


async def test_an_idle_worker_does_not_delay_a_stop(autojump_clock, nursery):
    site = Site(nursery)
    await site.client("brpop jobs 0")
    with trio.fail_after(0.1):
        await stop(site.gateway)


@pytest.mark.parametrize("slow_s", [6, 14])  # before and after the deadline of the pop
async def test_a_stop_waits_for_a_slow_pop(autojump_clock, world, slow_s):
    await ask(world.call("CA"), "rpush jobs job")
    await trio.sleep(1)
    for peer in "CA", "VA":
        world.cluster.network.wire(peer, "IR").bytes_per_s = 800_000 // slow_s
    await ask(world.call("CA"), "lpush jobs", filler(800_000))
    await (worker := world.call("IR")).send_all(words("brpop jobs 0"))
    await trio.sleep(0.005)
    await stop(world.gateways["IR"])
    await world.cluster.stop("IR", cancel=True)
    delivered = (await receive_rest(worker)).count(b"job\r\n")
    assert await ask(world.call("CA"), "llen jobs") == b":%d\r\n" % (2 - delivered)
    assert "elements_lost" not in world.said.getvalue()


@pytest.mark.parametrize("after", ["", "incr n", "set k LARGE"])
@pytest.mark.parametrize("before", ["", "incr n", "MANY", "set k LARGE; set k LARGE", "incr n; memory usage n"])
async def test_no_element_goes_to_a_client_that_left_in_a_pipeline(autojump_clock, world, before, after):
    """Commands before a pop can make the gateway stop reading. It must read again to notice the end."""
    text = "; ".join(filter(None, (before, "brpop jobs 0", after)))
    worker = world.call("CA")
    await worker.send_all(words(text.replace("MANY", "; ".join(["incr n"] * 1_100)).replace("LARGE", "x" * 300_000)))
    with trio.move_on_after(3):
        await receive_rest(worker)
    assert len(world.gateways["CA"].blocked_clients) == 1
    await worker.aclose()
    await trio.sleep(1)
    assert len(world.gateways["CA"].blocked_clients) == 0
    await ask(world.call("VA"), "rpush jobs job")
    await trio.sleep(1)
    assert await ask(world.call("VA"), "llen jobs") == ONE


async def test_a_stop_pushes_back_an_element_behind_a_missing_reply(autojump_clock, nursery):
    site = Site(nursery)
    await site.ask("rpush jobs job")
    site.replica.holding = True
    await site.client("incr n", "brpop jobs 0")
    site.replica.holding = False
    site.replica.answer(2)
    await stop(site.gateway)
    assert await site.ask("llen jobs") == ONE


@pytest.mark.parametrize(("is_cut_off", "within_s"), [(True, DRAIN_S + 0.1), (False, 30)])
async def test_a_stop_that_gives_up_logs_it(autojump_clock, nursery, is_cut_off, within_s):
    site = Site(nursery)
    await site.ask("rpush jobs job")
    site.replica.holding, site.replica.is_cut_off = True, is_cut_off
    await site.client("brpop jobs 0")
    await site.client("brpop empty 0")
    with trio.fail_after(within_s):
        await stop(site.gateway)
    assert "elements_lost" in (said := site.said.getvalue()) and "jobs" in said and "empty" not in said


async def test_a_loss_is_logged_for_a_key_that_is_not_text(autojump_clock, nursery):
    site = Site(nursery)
    await ask(worker := await site.connect(), "rpush", b"\xff", "job")
    site.replica.holding, site.replica.is_cut_off = True, True
    await worker.send_all(request(b"brpop", b"\xff", b"0"))
    await settled()
    await stop(site.gateway)
    assert "elements_lost" in site.said.getvalue()


async def test_a_push_back_to_another_type_is_logged(autojump_clock, nursery):
    site = Site(nursery)
    await site.ask("rpush jobs job")
    site.replica.holding = True
    await (await site.client("brpop jobs 0")).aclose()
    await site.client("set jobs text")
    site.replica.holding = False
    site.replica.answer(1)
    site.replica.answer(2)
    await settled()
    assert "elements_lost" in site.said.getvalue()


async def test_a_push_back_that_no_batch_can_hold_is_logged_and_given_up(autojump_clock, world):
    for _ in range(3):
        await ask(world.call("CA"), "append upload", bytes(500_000))
    script = b"return redis.call('rpush', KEYS[2], redis.call('getdel', KEYS[1]))"
    assert await ask(world.call("CA"), "eval", script, "2 upload jobs") == ONE
    await trio.sleep(1)
    await (worker := world.call("IR")).send_all(words("brpop jobs 0"))
    await trio.sleep(0.005)
    await worker.aclose()
    await trio.sleep(1)
    assert "elements_lost" in world.said.getvalue()
    assert not world.gateways["IR"].blocked_clients.holds_elements


@pytest.mark.parametrize(("push", "pop"), [("rpush jobs a", "blpop jobs 0"), ("zadd jobs 1 a", "bzmpop 0 1 jobs min")])
async def test_a_push_back_restores_the_expiry_time_of_its_key(autojump_clock, world, push, pop):
    client = world.call("CA")
    for line in push, "pexpireat jobs 99999999999999":
        await ask(client, line)
    await trio.sleep(1)
    await (worker := world.call("IR")).send_all(words(pop))
    await trio.sleep(0.005)
    await worker.aclose()
    await trio.sleep(2)
    assert sum(world.cluster.replicas["IR"].status()["commands"].values()) == 2, "the job was popped and pushed back"
    assert await ask(client, "pexpiretime jobs") == b":99999999999999\r\n"


async def test_a_pop_does_not_inherit_the_expiry_time_of_an_earlier_list_in_its_batch():
    kv = Kv()
    pop = plan([b"blpop", b"jobs", b"0"], LIMITS).first
    run(kv, "rpush jobs old", "expire jobs 5", pop)
    assert kv.notifications.popped == {b"jobs": 5_001}
    run(kv, "rpush jobs old", "expire jobs 5", pop, "rpush jobs new", pop)
    assert kv.notifications.popped == {}


@pytest.mark.parametrize(("is_replaced", "is_too_new"), [(True, False), (False, True)])
async def test_a_push_back_sets_no_expiry_time_on_a_newer_list_or_at_version_12(is_replaced, is_too_new):
    async with trio.open_nursery() as nursery:
        site = Site(nursery)
        replica = site.replica
        await site.client("rpush jobs old", "pexpireat jobs 99999999999999")
        replica.holding = True
        await (await site.client("blpop jobs 0")).aclose()
        await settled()
        replica.answer(len(replica.submitted) - 1)
        await settled()
        assert site.attempts[-1] == "PUT_BACK jobs"
        push_back = len(replica.submitted) - 1
        replica.holding = False
        if is_replaced:
            await site.ask("rpush jobs new")
        if is_too_new:
            replica.submitted[push_back].waiter.fail(0, 1, too_new(13))
        else:
            replica.answer(push_back)
        await settled()
        assert await site.ask("lindex jobs 0") == b"$3\r\nold\r\n"
        assert await site.ask("pexpiretime jobs") == b":-1\r\n"
        nursery.cancel_scope.cancel()
