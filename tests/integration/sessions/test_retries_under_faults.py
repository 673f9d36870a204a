"""Callers that retry meet a fault after any step, an outage that outlasts the timeout, and a second fault.

Whatever happens, no write is applied twice, a result is that of the caller's own write, `Rejected` means not applied,
no replica stops, and the next write succeeds. If the outage ends in time, a retry gets its result.
"""

import itertools
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from functools import partial
from unittest.mock import Mock

import pytest
import trio

import epaxos
from epaxos.client import objects
from epaxos.kv.machine import Kv
from epaxos.node.calls.session import close_session
from epaxos.node.embedding.admin_port import serve_admin
from epaxos.testing.virtual.cluster import open_cluster
from tests.support.client_ports import Ports
from tests.support.cluster import DELAY_US, NOWHERE, History, at_step, cut_off, linked, until

pytestmark = pytest.mark.trio

REQUEST_S = 0.5
"""`limits.request_timeout_ms`, which ends one attempt."""
PATIENCE_S = 4
"""The time after which a caller gives up."""


async def catch_up(replica):
    """The recovery of an instance may take longer than one attempt. After a restart, no new one begins meanwhile."""
    with trio.fail_after(PATIENCE_S):
        while True:
            try:
                with suppress(epaxos.Unknown):
                    return await replica.barrier()
            except epaxos.Rejected as error:
                if error.reason != "deadline":
                    raise


class Program:
    """A cluster with a list of words. Each of `writers` appends a word through CA, and returns the list's length."""

    machine, options = History, {}

    def __init__(self, cluster, stack, monkeypatch):
        self.cluster, self.enter, self.ports = cluster, stack.enter_async_context, Ports(monkeypatch)
        self.outcomes, self.serial, self.monkeypatch = {}, itertools.count(), monkeypatch
        for name in ("_PROBE_S", "_PROBE_MAX_S"):
            monkeypatch.setattr(f"epaxos.client.route.{name}", REQUEST_S / 2)

    async def start(self, *names):
        for name in names:
            self.cluster.launch(name, **self.options)
        replicas = self.cluster.replicas
        await until(lambda: self.cluster.failures or sum(each.status()["ready"] for each in replicas.values()) == 3)
        assert not self.cluster.failures
        await linked(self.cluster)

    async def worker(self, cls):
        self.monkeypatch.setattr("epaxos.node.embedding.opening.serve_admin", serve_admin)
        self.monkeypatch.setattr(
            "epaxos.node.embedding.admin_port.replying_busy", lambda *_: nullcontext()
        )  # it needs sockets
        self.monkeypatch.setattr(objects, "_ObjectClient", partial(objects._ObjectClient, connect=self.ports.connect))
        return await self.enter(epaxos.connect(cls, self.cluster.config, timeout_s=PATIENCE_S))

    async def write(self, writer, outcomes):
        word = f"w{next(self.serial)}"
        try:
            self.outcomes[word] = await writer(word)
        except (epaxos.Rejected, epaxos.Unknown) as error:
            self.outcomes[word] = error
        outcomes.append(self.outcomes[word])

    async def write_all(self, writers, outcomes):
        async with trio.open_nursery() as nursery:
            for writer in writers:
                nursery.start_soon(self.write, writer, outcomes)

    async def serving(self):
        """Return the writers once each of them has written."""
        await self.start()
        await self.write_all(writers := await self.writers(), outcomes := [])
        assert all(isinstance(each, int) for each in outcomes), outcomes
        await trio.sleep(REQUEST_S)  # clients return to CA
        return writers

    async def check(self):
        await self.serving()
        words = await self.words()
        assert len(set(words)) == len(words), "applied twice"
        for word, outcome in self.outcomes.items():
            assert not (isinstance(outcome, epaxos.Rejected) and word in words), f"applied despite {outcome!r}"
            assert not isinstance(outcome, int) or words[outcome - 1] == word


class OwnSession(Program):
    async def open(self):
        self.session = self.replica = None
        self.last = 0
        await self.start(*self.cluster.config.names)

    async def writers(self):
        before, self.replica = self.replica, self.cluster.replicas["CA"]
        await catch_up(self.replica)
        if not self.replica.dispatcher.session_table:
            self.session, self.last = await self.enter(self.replica.session(close=False)), 0
        elif self.replica is not before:
            resume = self.session.id, self.last
            self.session = await self.enter(self.replica.session(resume=resume, close=False))
        return [self.append]

    async def append(self, word):
        self.last = self.session.take()
        propose = partial(self.session.propose, word.encode(), writes=[b"k"], number=self.last)
        try:
            for _ in range(int(PATIENCE_S / REQUEST_S) - 1):
                with suppress(epaxos.Unknown):
                    return int(await propose())
            return int(await propose())
        except epaxos.Rejected as error:
            if error.may_have_applied:
                raise epaxos.Unknown from error
            raise

    async def words(self):
        return [each.decode() for each in self.cluster.machines["CA"].commands]


class OneCall(OwnSession):
    async def writers(self):
        await catch_up(replica := self.cluster.replicas["CA"])

        async def append(word):
            return int(await replica.propose(word.encode(), writes=[b"k"], retry_s=PATIENCE_S))

        return [append]


class Clients(Program):
    machine, options = Kv, {"admin": True}

    async def open(self):
        await self.start(*self.cluster.config.names)
        make = partial(self.ports.client, self.cluster.config, retry_ms=1000 * PATIENCE_S)
        self.clients = [await self.enter(make(fifo=fifo)) for fifo in (False, True)]

    async def writers(self):
        return [partial(client.execute, "RPUSH", "k") for client in self.clients]

    async def words(self):
        return [each.decode() for each in await self.clients[0].execute("LRANGE", "k", 0, -1)]


class Sql(Program):
    machine, options = epaxos.SqliteMachine, {"admin": True, "clients": True}

    async def open(self):
        self.db = await self.worker(epaxos.SqliteMachine)
        await self.start(*self.cluster.config.names)
        await self.db.execute("CREATE TABLE t (place INTEGER PRIMARY KEY, word)")

    async def writers(self):
        async def append(db, word):
            return (await db.execute("INSERT INTO t VALUES (NULL, ?) RETURNING place", [word]))[0][0]

        return [partial(append, db) for db in (self.db, epaxos.sql(self.cluster.replicas["CA"], timeout_s=PATIENCE_S))]

    async def words(self):
        return [word for (word,) in await self.db.query("SELECT word FROM t ORDER BY place")]


class Words(epaxos.Replicated):
    def __init__(self) -> None:
        self.words: list[str] = []

    @epaxos.writes
    def append(self, word: str) -> int:
        self.words.append(word)
        return len(self.words)

    @epaxos.reads
    def listed(self) -> list[str]:
        return self.words


class Objects(Program):
    async def open(self):
        @asynccontextmanager
        async def replicate(config, name, machine, **place):
            options = {**place, "clients": True, "timeout_s": PATIENCE_S, "stop_timeout_s": REQUEST_S}
            async with epaxos.replicate(Words, config, name, **options) as self.handles[name]:
                yield epaxos.replica_of(self.handles[name])

        self.monkeypatch.setattr("epaxos.testing.virtual.cluster.open_replica", replicate)
        self.handles = {"worker": await self.worker(Words)}
        await self.start(*self.cluster.config.names)

    async def writers(self):
        return [self.handles[name].append for name in ("worker", "CA")]

    async def words(self):
        return await self.handles["CA"].listed()


# Each of these goes on from the first fault, which has cut off CA.


async def brief_outage(program):
    await trio.sleep(2.5 * REQUEST_S)


async def long_outage_of_all(program):
    program.cluster.network.cut()
    await trio.sleep(PATIENCE_S + 4 * REQUEST_S)


async def sessions_end(program):
    """The majority applies what CA has proposed, and ends the sessions before a retry reaches it."""
    replica = program.cluster.replicas["VA"]
    program.ports.forwards = {each.client: NOWHERE for each in program.cluster.config.replicas}
    await catch_up(replica)
    await trio.sleep(1.5 * REQUEST_S)
    for session in list(replica.dispatcher.session_table):
        while session in replica.dispatcher.session_table:
            await close_session(replica.dispatcher, session)
    program.ports.forwards = {}


async def all_stop_for_long(program):
    program.cluster.network.cut()
    await trio.sleep(3 * REQUEST_S)
    await program.cluster.stop(cancel=True)
    await trio.sleep(2 * PATIENCE_S)
    program.cluster.network.heal()
    await program.start(*program.cluster.config.names)


async def replica_stops(program):
    await trio.sleep(1.5 * REQUEST_S)
    await program.cluster.stop("CA")
    program.cluster.network.heal()
    await program.start("CA")


SEQUELS = brief_outage, long_outage_of_all, sessions_end, all_stop_for_long, replica_stops


@pytest.fixture(params=[OwnSession, OneCall, Clients, Sql, Objects])
async def program(request, autojump_clock, cluster_text, chance, monkeypatch):
    config = epaxos.Config.parse(cluster_text(3, extra=f"[limits]\nrequest_timeout_ms = {int(1000 * REQUEST_S)}\n"))
    async with open_cluster(config, request.param.machine, seed=chance) as cluster, AsyncExitStack() as stack:
        cluster.network.delay(us=DELAY_US)
        await (found := request.param(cluster, stack, monkeypatch)).open()
        yield found


@asynccontextmanager
async def outage(program, sequel):
    """Give the block a function that starts writes. If the block cuts off CA, the sequel follows."""
    writers, outcomes, network = await program.serving(), [], program.cluster.network
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            yield partial(nursery.start_soon, program.write_all, writers, outcomes)
            if network.wire("CA", "VA").cut:
                await sequel(program)
                network.heal()
    assert sequel is not brief_outage or not any(isinstance(each, epaxos.Unknown) for each in outcomes), outcomes


async def test_outcomes_are_true_for_writes_in_every_phase(autojump_clock, program):
    for sequel in SEQUELS:
        async with outage(program, sequel) as write:
            for peer in ("VA", "IR"):  # they hear of the first writes, and CA does not learn that
                program.cluster.network.wire(peer, "CA").stall()
            for delays in (5, 0.5):
                write()
                await trio.sleep(delays * DELAY_US / 1e6)
            program.cluster.network.heal()  # a dial on a stalled wire would outlast a brief outage
            cut_off(program.cluster, "CA")
            write()
    await program.check()
    assert any(isinstance(each, epaxos.Unknown) for each in program.outcomes.values())


async def test_retries_at_one_replica_add_no_copy_to_the_log(autojump_clock, program):
    writers, cluster = await program.serving(), program.cluster
    program.ports.forwards = {each.client: NOWHERE for each in cluster.config.replicas[1:]}
    table = cluster.replicas["CA"].dispatcher.session_table
    table.judge = Mock(wraps=table.judge)
    for peer in ("VA", "IR"):
        cluster.network.wire(peer, "CA").stall()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(program.write_all, writers, outcomes := [])
        await trio.sleep(2.5 * REQUEST_S)
        cluster.network.heal()
    await trio.sleep(REQUEST_S)
    assert all(isinstance(each, int) for each in outcomes), outcomes
    assert table.judge.call_count == len(writers)


@pytest.mark.parametrize(
    ("stride", "shift"),
    [
        pytest.param(4, 0, marks=pytest.mark.slow),
        *(pytest.param(1, n, marks=pytest.mark.long) for n in range(len(SEQUELS))),
    ],
)
async def test_outcomes_are_true_after_a_fault_at_any_step(autojump_clock, program, stride, shift):
    """The sequels take turns. All shifts together bring each of them after each step."""
    for step in itertools.count(1, stride):
        async with outage(program, SEQUELS[(step + shift) % len(SEQUELS)]) as write:
            with at_step(step, partial(cut_off, program.cluster, "CA")) as instrument:
                write()
                await trio.sleep(2.1 * DELAY_US / 1e6)
        if not instrument.injected:
            break
    assert step > 20
    await program.check()
