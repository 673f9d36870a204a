"""Every blocking command of the table meets every fate of an attempt. No job is doubled, or lost without a log line.

A test has one cluster, and in it one worker for each command. Each worker waits at IR for one job, on a key of its own.
Each test runs for each way of serving.
"""

from contextlib import suppress
from typing import NamedTuple

import hiredis
import pytest
import trio

from epaxos.kv.parse.command_table import TABLE
from epaxos.kv.server.connection import Connection
from epaxos.net.endpoint import DRAIN_S
from epaxos.testing.virtual.network import Wire
from tests.support.cluster import until
from tests.support.gateway import words
from tests.support.serving import each_way, one_way_quickly, served

__all__ = ["served"]  # the fixture
pytestmark = pytest.mark.trio

JOB = "job" * 400
NARROW_BYTES = len(JOB) // 4
WIDE_BYTES = 1 << 18


class Use(NamedTuple):
    """The commands of a producer and a worker. `KEY` stands for their key."""

    waits: str
    adds: str = f"rpush KEY {JOB}"
    shows: str = "lrange KEY 0 -1"
    """Its replies have the job as long as a worker can get it again."""
    keeps: bool = False
    """True if the job also remains after a delivery."""
    goes_back: bool = True
    """False if a job that was taken and not delivered is lost."""


SORTED = {"adds": f"zadd KEY 1 {JOB}", "shows": "zrange KEY 0 -1"}
MOVED = {"shows": "lrange KEY 0 -1; lrange KEY:taken 0 -1", "keeps": True}
GROUPED = {
    "adds": f"xadd KEY * n {JOB}",
    "shows": "xreadgroup group g me streams KEY 0; xreadgroup group g me streams KEY >",
}
USES = {
    "blpop": [Use("blpop KEY 0"), Use("blpop KEY:empty KEY 600")],
    "brpop": [Use("brpop KEY 0")],
    "blmpop": [Use("blmpop 0 1 KEY left count 2")],
    "bzpopmin": [Use("bzpopmin KEY 0", **SORTED)],
    "bzpopmax": [Use("bzpopmax KEY 0", **SORTED)],
    "bzmpop": [Use("bzmpop 0 1 KEY max count 2", **SORTED)],
    "blmove": [Use("blmove KEY KEY:taken left left 0", **MOVED)],
    "brpoplpush": [Use("brpoplpush KEY KEY:taken 0", **MOVED)],
    "xread": [Use("xread block 0 streams KEY 0", GROUPED["adds"], "xrange KEY - +", keeps=True)],
    "xreadgroup": [
        Use("xreadgroup group g me block 0 streams KEY >", **GROUPED, keeps=True),
        Use("xreadgroup group g me block 0 noack streams KEY >", **GROUPED, goes_back=False),
    ],
}
BLOCKING = sorted(spec.name for spec in TABLE.values() if "blocking" in spec.flags)


class Worker:
    def __init__(self, world, use, key):
        self.use = use
        self.key = key
        self.command = use.waits.replace("KEY", key)
        self.writes = "write" in TABLE[use.waits.split()[0].encode()].flags
        self.stream = None
        self.replies = []
        self._world = world

    async def send(self, *, before="", after="", window_bytes=WIDE_BYTES):
        """Send the command in a pipeline. The replica can send `window_bytes` before the worker must read."""
        back = Wire()
        back.window_bytes = window_bytes
        self.stream = self._world.call("IR", back=back)
        await self.stream.send_all(words(before + self.command + after))

    async def read(self):
        """Take the replies that have arrived in whole."""
        reader = hiredis.Reader()
        with trio.move_on_after(0.001), suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in self.stream:
                reader.feed(bytes(data))
        self.replies += iter(reader.gets, False)

    @property
    def jobs(self):
        return str(self.replies).count(JOB)


class Scene:
    """The workers, and what a test does to all of them at once."""

    def __init__(self, world):
        self.world = world
        self.gateway = world.gateways["IR"]
        uses = [use for name in BLOCKING for use in USES[name]]
        self.workers = [Worker(world, use, f"key{at:02}") for at, use in enumerate(uses)]

    async def ask(self, text):
        """Return the replies of CA to these commands."""
        reader, replies = hiredis.Reader(), []
        async with self.world.call("CA") as stream:
            await stream.send_all(words(text))
            while len(replies) <= text.count(";"):
                reader.feed(bytes(await stream.receive_some()))
                replies += iter(reader.gets, False)
        assert not any(isinstance(reply, hiredis.ReplyError) for reply in replies), replies
        return replies

    async def add_jobs(self):
        await self.ask(";".join(each.use.adds.replace("KEY", each.key) for each in self.workers))

    async def send(self, **options):
        for worker in self.workers:
            await worker.send(**options)

    async def begin_attempts(self, *, waited=False, **options):
        """Return while each job is being popped. If the workers have `waited`, that is not their first attempt."""
        if waited:
            await self.send(**options)
            await trio.sleep(1)
        await self.add_jobs()
        if not waited:
            await trio.sleep(1)
            await self.send(**options)
        while not self.gateway.blocked_clients.holds_elements:  # noqa: ASYNC110
            await trio.sleep(0.001)
        await trio.sleep(0.005)

    async def hang_up(self):
        for worker in self.workers:
            await worker.stream.aclose()

    def shorten_deadlines(self):
        """Let attempts end after 1 s, before IR disconnects its workers for lack of a quorum."""
        self.gateway.blocked_clients._timeout_us = 1_000_000

    def stall(self, *, inward):
        """If only the `inward` wires of IR stall, its commands reach the others, and may commit without it."""
        for peer in "CA", "VA":
            self.world.cluster.network.wire(*((peer, "IR") if inward else ("IR", peer))).stall()

    async def stop(self):
        """Stop IR as SIGTERM does."""
        await self.world.stop("IR")

    async def remove(self):
        await self.world.cluster.replicas["CA"].remove_members("IR")

    async def check(self, *, delivered=None, may_lose=False):
        """Account for every job. `delivered` says whether the workers must have theirs, or must not."""
        await trio.sleep(3)
        losses = [line for line in self.world.said.getvalue().splitlines() if "elements_lost" in line]
        shown = await self.ask(";".join(f"{each.use.shows};echo end".replace("KEY", each.key) for each in self.workers))
        faults = []
        for worker, kept in zip(self.workers, str(shown).split("b'end'"), strict=False):
            if worker.stream is not None:
                await worker.read()
            copies = kept.count(JOB) + (0 if worker.use.keeps else worker.jobs)
            is_logged = any(worker.key in line for line in losses)
            if may_lose or not worker.use.goes_back:
                is_right = copies == 1 or (copies == 0 and is_logged)
            else:
                is_right = copies == 1 and not is_logged
            if not is_right or delivered not in (None, worker.jobs) or (worker.jobs and is_logged):
                faults.append(f"{worker.command}: {copies} copies, {worker.jobs} delivered, loss logged: {is_logged}")
        assert not faults, "\n".join(faults)
        blocked = self.gateway.blocked_clients
        assert may_lose or not blocked.holds_elements
        assert not (len(blocked) or blocked._queues)


@pytest.fixture
async def scene(served, monkeypatch):
    monkeypatch.setattr("epaxos.kv.server.blocking._LOGGED_KEYS", 100)
    outgoing = Connection.outgoing

    def checked_outgoing(connection):
        """The socket loop, unlike the transport of these tests, asks again only if `has_more` says so."""
        data = outgoing(connection)
        assert connection.has_more or not connection._queue or connection._queue[0].unanswered
        return data

    monkeypatch.setattr(Connection, "outgoing", checked_outgoing)
    scene = Scene(served)
    grouped = [each.key for each in scene.workers if each.command.startswith("xreadgroup")]
    await scene.ask(";".join(f"xgroup create {key} g 0 mkstream" for key in grouped))
    return scene


waited = pytest.mark.parametrize("waited", [False, True], ids=["first_attempt", "later_attempt"])


@waited
@one_way_quickly
async def test_blocking_command_is_answered(autojump_clock, scene, waited):
    await scene.begin_attempts(waited=waited)
    await scene.check(delivered=True)


@one_way_quickly
async def test_blocking_command_is_rejected(autojump_clock, scene):
    scene.shorten_deadlines()
    await scene.add_jobs()
    await trio.sleep(1)
    scene.world.cut_off("IR")
    await until(lambda: scene.world.cluster.replicas["IR"].dispatcher.is_cut_off)
    await scene.send()
    await trio.sleep(1.5)
    scene.world.heal("IR")
    await scene.check(delivered=False)
    assert all(str(worker.replies[0]).startswith("NOQUORUM") for worker in scene.workers if worker.writes)


@pytest.mark.parametrize("inward", [False, True])
@pytest.mark.parametrize("has_new_epoch", [False, True])
@one_way_quickly
async def test_blocking_command_is_late(autojump_clock, scene, inward, has_new_epoch):
    scene.shorten_deadlines()
    await scene.add_jobs()
    await trio.sleep(1)
    scene.stall(inward=inward)
    await scene.send()
    await trio.sleep(1.5)
    if has_new_epoch:
        await scene.world.cluster.replicas["CA"].switch_protocol("paxos")
    scene.world.heal("IR")
    await scene.check(delivered=False)
    assert any(str(worker.replies[0]).startswith("UNKNOWN") for worker in scene.workers)


@pytest.mark.parametrize("stays", [False, True])
@one_way_quickly
async def test_blocking_command_meets_a_new_epoch(autojump_clock, scene, stays):
    await scene.add_jobs()
    await trio.sleep(1)
    scene.stall(inward=False)
    await scene.send()
    await trio.sleep(0.1)
    if not stays:
        await scene.hang_up()
    await scene.world.cluster.replicas["CA"].switch_protocol("paxos")
    scene.world.heal("IR")
    await scene.check(delivered=stays)


@waited
@one_way_quickly
async def test_blocking_command_loses_its_client(autojump_clock, scene, waited):
    await scene.begin_attempts(waited=waited)
    await scene.hang_up()
    await scene.check(delivered=False)


@one_way_quickly
async def test_blocking_command_loses_its_client_and_the_push_back_is_late(autojump_clock, scene, monkeypatch):
    scene.shorten_deadlines()
    await scene.begin_attempts()
    await scene.hang_up()
    dispatcher = scene.gateway.replica.dispatcher
    submit = dispatcher.submit
    monkeypatch.setattr(dispatcher, "submit", lambda *push: (scene.stall(inward=True), submit(*push)))
    await trio.sleep(2.5)
    monkeypatch.setattr(dispatcher, "submit", submit)
    scene.world.heal("IR")
    await until(lambda: not scene.gateway.blocked_clients.holds_elements)
    await scene.check(delivered=False)


@one_way_quickly
async def test_blocking_command_is_unblocked_during_its_attempt(autojump_clock, scene):
    await scene.begin_attempts(waited=True)
    await scene.world.call("IR").send_all(words(";".join(f"client unblock {at}" for at in range(1, 20))))
    await scene.check(delivered=True)


@pytest.mark.parametrize("moment", ["waiting", "attempt", "attempt_behind_a_write"])
@one_way_quickly
async def test_blocking_command_of_the_native_client_is_cancelled(autojump_clock, scene, nursery, moment):
    async def pop(kv, worker):
        await trio.sleep(0.001)  # after the write
        with trio.move_on_after(1 if moment == "waiting" else 0.005):
            worker.replies.append(await kv.execute(*worker.command.split()))

    async def work(worker):
        async with scene.world.client("IR", retry_ms=0) as kv:
            async with trio.open_nursery() as tasks:
                tasks.start_soon(pop, kv, worker)
                if moment == "attempt_behind_a_write":
                    assert await kv.incr(f"{worker.key}:count") == 1
            await trio.sleep_forever()

    if moment != "waiting":
        await scene.add_jobs()
        await trio.sleep(1)
    for worker in scene.workers:
        nursery.start_soon(work, worker)
    if moment == "waiting":
        await trio.sleep(2)
        await scene.add_jobs()
    await scene.check(delivered=False)


@pytest.mark.parametrize("end", ["client_gone", "killed", "stop", "removal"])
@pytest.mark.parametrize("is_sent", [False, True], ids=["half_sent", "sent"])
@one_way_quickly
async def test_blocking_command_has_its_reply_when_the_connection_ends(autojump_clock, scene, is_sent, end):
    """The pipeline has replies before and after the job. The last one never leaves in whole."""
    await scene.ask(f"set long {'x' * 300_000}")
    await scene.begin_attempts(before="ping;", after=";get long", window_bytes=WIDE_BYTES if is_sent else NARROW_BYTES)
    await trio.sleep(1)
    if end == "stop":
        await scene.stop()
    elif end == "removal":
        await scene.remove()
    elif end == "killed":
        await scene.world.call("IR").send_all(words("client kill type normal"))
        await trio.sleep(0.1)
    else:
        for worker in scene.workers * is_sent:
            worker.replies.append(await worker.stream.receive_some() + await worker.stream.receive_some())
        await scene.hang_up()
    await scene.check(delivered=is_sent)


@one_way_quickly
async def test_blocking_command_is_delivered_in_the_middle_of_a_pipeline(autojump_clock, scene):
    """The replies before the job leave so slowly that the reply after it is ready in time to join it."""

    async def work(worker):
        received = b""
        while b"after" not in received:
            await trio.sleep(0.02)
            received += await worker.stream.receive_some(8_192)
        worker.replies.append(received)

    await scene.add_jobs()
    await scene.send(before=f"echo {'x' * 200_000};", after=f";echo {'after' * 10_000}", window_bytes=8_192)
    async with trio.open_nursery() as workers:
        for worker in scene.workers:
            workers.start_soon(work, worker)
    await scene.hang_up()
    await scene.check(delivered=True)


@waited
@pytest.mark.parametrize("stays", [False, True])
@each_way
async def test_blocking_command_meets_a_stop(autojump_clock, scene, waited, stays):
    await scene.begin_attempts(waited=waited)
    if not stays:
        await scene.hang_up()
    await scene.stop()
    await scene.check(delivered=stays)


@pytest.mark.parametrize("stays", [False, True])
@each_way
async def test_blocking_command_meets_a_removal(autojump_clock, scene, stays):
    await scene.begin_attempts()
    if not stays:
        await scene.hang_up()
    await scene.remove()
    await scene.check(delivered=stays)


@each_way
async def test_blocking_command_waits_during_a_stop(autojump_clock, scene):
    await scene.send()
    await trio.sleep(1)
    with trio.fail_after(0.1):
        await scene.stop()
    await scene.add_jobs()
    await scene.check(delivered=False)
    assert not any(worker.replies for worker in scene.workers)


@one_way_quickly
async def test_blocking_command_finds_nothing_late_in_a_stop(autojump_clock, scene):
    scene.stall(inward=True)
    await scene.send()
    await trio.sleep(0.1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(scene.stop)
        await trio.sleep(DRAIN_S / 2 + 0.1)
        scene.world.heal("IR")
        nursery.cancel_scope.deadline = trio.current_time() + DRAIN_S / 4
    assert not nursery.cancel_scope.cancelled_caught
    await scene.add_jobs()
    await scene.check(delivered=False)


@one_way_quickly
async def test_blocking_command_meets_a_stop_without_a_quorum(autojump_clock, scene):
    await scene.add_jobs()
    await trio.sleep(1)
    scene.stall(inward=True)
    await scene.send()
    await trio.sleep(0.1)
    await scene.stop()
    await scene.check(delivered=False, may_lose=True)
