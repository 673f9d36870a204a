"""Callers of the native client give up at any moment. The others lose nothing by that, and the client comes to rest."""

import itertools
from contextlib import suppress
from unittest.mock import AsyncMock

import pytest
import trio

from epaxos.client import Change, Client, ResponseError
from epaxos.client.failover import HEAD_START_S
from epaxos.errors import Rejected, Unknown
from epaxos.runtime.clock import now_us
from epaxos.testing.virtual.network import Wire, stream_pair
from tests.support.client_at_rest import at_rest
from tests.support.cluster import at_step
from tests.support.gateway import Site, ask
from tests.support.silence import world
from tests.support.task_order import draw_order_from

__all__ = ["world"]  # the fixture
pytestmark = pytest.mark.trio

DELAY_S = 0.001


class Front:
    """One gateway behind all addresses, `DELAY_S` away. A fault strikes the first write that the gateway executes."""

    def __init__(self, nursery, fault):
        self.site = Site(nursery)
        self.fault = fault
        replica = self.site.replica
        replica.now_us = now_us
        answer = replica.answer

        def answer_with_fault(at):
            fault = ""
            if b"write" in replica.submitted[at].run:
                fault, self.fault = self.fault, ""
            if fault == "refusal":
                replica.fail(at, Rejected("no_quorum"))
                return
            answer(at)
            if fault == "lost_reply":
                self.wires[1].reset()

        replica.answer = answer_with_fault

    async def connect(self, address):
        await trio.sleep(DELAY_S)
        self.wires = Wire(), Wire()
        for wire in self.wires:
            wire.delay_us = int(DELAY_S * 1e6)
        mine, theirs = stream_pair(*self.wires)
        self.site.serve(theirs)
        return mine

    @property
    def sessions(self):
        return len(self.site.replica.session_table)


CALLS = ("write", "write", "write", "read", "write", "wait", "write")
"""With a window of two, the third write waits for a number, and all later calls wait behind its ticket."""


async def cancel_at(step, victims, config, fault, options):
    """Issue `CALLS`, and cancel those at the places `victims` after `step` steps. Return False if all had ended."""
    scopes = [trio.CancelScope() for _ in CALLS]
    replies = {}

    async def call(at):
        with scopes[at]:
            if CALLS[at] == "write":
                replies[at] = await kv.execute("RPUSH", "list", f"write {at}")
            elif CALLS[at] == "read" or options.get("fifo"):
                replies[at] = await kv.execute("LLEN", "list")
            else:
                replies[at] = await kv.execute("XREAD", "BLOCK", 2, "STREAMS", "stream", "$")

    def cancel():
        for at in victims:
            scopes[at].cancel()

    draw_order_from(step)
    async with trio.open_nursery() as nursery:
        front = Front(nursery, fault)
        async with Client(config, connect=front.connect, **options) as kv:
            if fault == "ended_session":
                await kv.set("first", 1)
                await kv.execute("EPAXOS", "SESSION", "CLOSE", kv._session.handle)
            with trio.fail_after(0.4), at_step(step, cancel) as instrument:  # sooner than any failure detection
                async with trio.open_nursery() as callers:
                    for at in range(len(CALLS)):
                        callers.start_soon(call, at)
                        await trio.sleep(DELAY_S / 10)
            await trio.sleep(0.1)
            at_rest(kv)
            with trio.fail_after(0.4):
                assert [await kv.incr("count") for _ in range(3)] == [1, 2, 3]
                written = [int(each.split()[1]) for each in await kv.execute("LRANGE", "list", 0, -1)]
            assert front.sessions == 1
        assert front.sessions == 0
        nursery.cancel_scope.cancel()

    assert set(replies) >= set(range(len(CALLS))) - set(victims)
    assert len(written) == len(set(written)), "a write is doubled"
    for at, reply in replies.items():
        assert CALLS[at] != "write" or written[reply - 1] == at
    if options.get("fifo") or not (options or fault):
        assert written == sorted(written)
        assert 3 not in replies or replies[3] == sum(at < 3 for at in written), "the read has left its place"
    return instrument.injected


@pytest.mark.usefixtures("scripted")
@pytest.mark.parametrize(
    ("fault", "options"),
    [
        pytest.param("", {}, marks=pytest.mark.slow),
        ("lost_reply", {}),
        pytest.param("refusal", {}, marks=pytest.mark.slow),
        ("ended_session", {}),
        pytest.param("lost_reply", {"fifo": True}, marks=pytest.mark.slow),
        pytest.param("lost_reply", {"ordered": False}, marks=pytest.mark.slow),
    ],
    ids=str,
)
@pytest.mark.parametrize("is_whole", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["in_turn", "whole"])
async def test_client_is_cancelled_at_every_step(autojump_clock, make_config, monkeypatch, fault, options, is_whole):
    """Unless the test `is_whole`, the sets of victims take turns from step to step."""
    monkeypatch.setattr("epaxos.client.WINDOW", 2)
    config = make_config(3)
    choices = [(0, 3, 6), (2, 5), (1, 4), range(len(CALLS))]
    for step in itertools.count(1):
        chosen = choices if is_whole else [choices[step % len(choices)]]
        if not all([await cancel_at(step, victims, config, fault, options) for victims in chosen]):
            break
    assert step > 50


@pytest.mark.usefixtures("scripted")
async def test_writes_that_wait_for_a_retired_session_go_on_in_a_new_one(
    autojump_clock, make_config, monkeypatch, nursery
):
    """Objects and SQLite retire a session whose window is filled by slow writes."""
    monkeypatch.setattr("epaxos.client.WINDOW", 2)
    front = Front(nursery, "")
    replica = front.site.replica
    async with Client(make_config(1), connect=front.connect) as kv:
        await kv.set("count", 0)
        replica.holding = True
        first = len(replica.submitted)
        async with trio.open_nursery() as callers:
            for _ in range(4):
                callers.start_soon(kv.incr, "count")
            await trio.sleep(0.01)
            replica.holding = False
            held = range(first, len(replica.submitted))
            kv._session.retire_if_crowded()
            await trio.sleep(0.01)
            assert front.sessions == 2
            for at in held:
                replica.answer(at)
        assert await kv.get("count") == b"4"


# -- callers whose patience is shorter than a step that all of them need


async def insist(patience_s, call, *words, within_s=5):
    """Repeat a call until it returns within `patience_s`."""
    with trio.fail_after(within_s):
        while True:
            with trio.move_on_after(patience_s), suppress(Unknown):
                return await call(*words)


def slow_down(world, one_way_s):
    for wire in itertools.chain(*world.wires.values()):
        wire.delay_us = int(one_way_s * 1e6)


@pytest.mark.parametrize("words", ["GET k", "INCR k", "EPAXOS STALE GET k"])
async def test_impatient_callers_get_past_a_frozen_replica(autojump_clock, world, words):
    world.freeze("CA")
    async with world.client(ordered="STALE" not in words) as kv:
        await insist(0.5, kv.execute, *words.split())


async def test_impatient_callers_share_one_opening_of_the_session(autojump_clock, world):
    table = world.cluster.replicas["VA"].dispatcher.session_table
    async with world.client() as kv:
        for _ in range(20):
            with trio.move_on_after(0.01):
                await kv.incr("k")
        assert int(await kv.get("k") or 0) > 10
        await trio.sleep(1)
        assert len(table) == 1


async def test_client_closes_a_session_that_opens_after_its_caller_has_left(autojump_clock, world):
    async with world.client() as kv:
        with trio.move_on_after(0.01):
            await kv.incr("k")
    await trio.sleep(1)
    assert not len(world.cluster.replicas["VA"].dispatcher.session_table)


async def test_fifo_client_recovers_from_a_timeout_with_less_than_two_round_trips(autojump_clock, world):
    slow_down(world, 0.05)
    async with Client(world.cluster.config, connect=world.connect, fifo=True) as kv:
        await kv.incr("k")
        with trio.move_on_after(0.1):
            await kv.incr("k")
        assert await insist(0.2, kv.incr, "k") == int(await kv.get("k"))


async def test_impatient_watcher_gets_past_a_frozen_replica(autojump_clock, world):
    world.freeze("CA")
    async with world.client() as kv, kv.watch() as changes:
        assert await insist(0.2, anext, changes) == Change(None)
        world.heal("CA")
        world.freeze("VA")
        assert await insist(0.2, anext, changes) == Change(None)


@pytest.mark.usefixtures("scripted")
async def test_watcher_is_cancelled_at_every_step(autojump_clock, make_config, nursery):
    front = Front(nursery, "")
    for step in itertools.count(1):
        seen = []
        async with Client(make_config(1), connect=front.connect) as kv, kv.watch() as changes:
            with trio.CancelScope() as scope, at_step(step, scope.cancel) as instrument:
                seen.append(await anext(changes))
            with trio.fail_after(0.1):
                seen = seen or [await anext(changes)]
                await front.site.ask("set k v")
                assert [*seen, await anext(changes)] == [Change(None), Change(b"k", "set")]
        await trio.sleep(0.1)
        assert not front.site.gateway.connections
        if not instrument.injected:
            break


@pytest.mark.usefixtures("scripted")
async def test_watch_that_ends_with_its_reader_leaves_no_connection(autojump_clock, make_config, nursery):
    """`AsyncioClient` and `SyncClient` cancel the task that reads, and end the watch without waiting for that task."""

    async def read(scope, changes):
        with scope:
            await anext(changes)

    front = Front(nursery, "")
    async with Client(make_config(1), connect=front.connect) as kv:
        for step, seed in itertools.product(range(1, 5), range(4)):
            draw_order_from(seed)
            async with kv.watch() as changes:
                scope = trio.CancelScope()
                nursery.start_soon(read, scope, changes)
                for _ in range(step):
                    await trio.lowlevel.checkpoint()
                scope.cancel()
            await trio.sleep(0.1)
            assert not front.site.gateway.connections


async def test_client_is_closed_at_every_step_of_a_move_after_a_cancelled_pop(
    autojump_clock, make_config, monkeypatch, nursery
):
    monkeypatch.setattr("epaxos.client.route.Route._shake_hands", AsyncMock())
    config = make_config(2)
    front = Front(nursery, "")
    down = set()

    async def connect(address):
        if address in down:
            raise ConnectionRefusedError
        return await front.connect(address)

    async def close_at(step, seed):
        """Return False if the client had come to rest before that step."""
        draw_order_from(seed)
        down.clear()
        async with Client(config, connect=connect, retry_ms=0) as kv:
            with trio.move_on_after(0.1):
                await kv.execute("BLPOP", "jobs", 0)
            down.add(config.replicas[0].client)
            await trio.sleep(HEAD_START_S)
            with trio.move_on_after(0.1) as scope, at_step(step, scope.cancel) as instrument:
                await trio.sleep_forever()
        await trio.sleep(0.1)
        assert not front.site.gateway.connections
        return instrument.injected

    for step in itertools.count(1):
        if not all([await close_at(step, seed) for seed in range(3)]):
            break
    assert step > 10


@pytest.mark.parametrize("fault", ["freeze", "cut_off"])
async def test_impatient_worker_leaves_a_failed_replica(autojump_clock, world, fault):
    """Each of its pops ends before the client would suspect the replica."""
    async with world.client(retry_ms=0) as kv:
        await kv.ping()
        getattr(world, fault)("CA")
        await ask(world.call("VA"), "rpush jobs job")
        assert await insist(0.4, kv.execute, "BLPOP", "jobs", 0, within_s=8) == [b"jobs", b"job"]


async def test_cancelled_pop_moves_no_client(autojump_clock, world):
    """The client neither blames its replica, nor goes back to one that has failed long ago."""

    async def poll(kv):
        for _ in range(3):
            with trio.move_on_after(0.3):
                await kv.execute("BLPOP", "jobs", 0)
        with trio.fail_after(0.1):
            await kv.ping()
        return kv._route._link.name

    async with world.client(retry_ms=0) as kv:
        assert await poll(kv) == "CA"
        world.freeze("CA")
        await insist(5, kv.ping)
        name = kv._route._link.name
        kv._route._failed_s.clear()  # as after a minute
        assert await poll(kv) == name


async def test_cancelled_pop_leaves_the_job_to_the_next_task_of_its_client(autojump_clock, world):
    async def impatient():
        with trio.move_on_after(1):
            await kv.execute("BLPOP", "jobs", 0)

    async def produce():
        await trio.sleep(2)
        await ask(world.call("VA"), "rpush jobs job")

    async with world.client(retry_ms=0) as kv, trio.open_nursery() as tasks:
        tasks.start_soon(impatient)
        tasks.start_soon(produce)
        await trio.sleep(0.5)
        assert await kv.execute("BLPOP", "jobs", 4) == [b"jobs", b"job"]


# -- reads that are sent again


@pytest.mark.parametrize("has_entries", [False, True])
async def test_xread_that_is_sent_again_keeps_the_meaning_of_its_dollar(autojump_clock, world, has_entries):
    async def produce():
        await trio.sleep(1)
        world.freeze("CA")
        await ask(world.call("IR"), "xadd streams 2-0 n 2")

    async with world.client() as kv, trio.open_nursery() as tasks:
        if has_entries:
            await kv.execute("XADD", "streams", "1-0", "n", 1)
        tasks.start_soon(produce)
        reply = await kv.execute("XREAD", "COUNT", 9, "block", 9_000, "STREAMS", "$", "old", "streams", "$", 0, b"$")
    assert reply == [[b"streams", [[b"2-0", [b"n", b"2"]]]]]


async def test_xread_with_a_dollar_gets_its_own_error(autojump_clock, world):
    async with world.client() as kv:
        await kv.set("text", "v")
        with pytest.raises(ResponseError, match="WRONGTYPE"):
            await kv.execute("XREAD", "BLOCK", 0, "STREAMS", "text", "$")
        with pytest.raises(ResponseError, match="wrong number"):
            await kv.execute("XREAD", "$")


async def test_reads_of_streams_without_block_share_a_round_trip(autojump_clock, world):
    slow_down(world, 0.05)
    async with world.client(retry_ms=0) as kv:
        await kv.execute("XGROUP", "CREATE", "s", "block", 0, "MKSTREAM")
        with trio.fail_after(0.3):
            async with trio.open_nursery() as tasks:
                for _ in range(5):
                    tasks.start_soon(kv.execute, "XREAD", "STREAMS", "block", 0)
                    tasks.start_soon(kv.execute, "XREADGROUP", "GROUP", "block", "me", "STREAMS", "s", ">")
