"""Clients that are slow, silent, rude or many, at the gateways of whole replicas in virtual time."""

import json
import tracemalloc
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from epaxos.client import Client
from epaxos.engine.batching.memory.pressure import MemoryFull
from epaxos.errors import Rejected, Unknown
from epaxos.kv.server.connection import Connection
from epaxos.node.config import Address, Config
from epaxos.testing.virtual.network import Wire
from tests.conftest import ClusterText
from tests.support.cluster import ROUND_US, at_step, tasks
from tests.support.fake_replica import request
from tests.support.gateway import Sites, ask, open_sites

pytestmark = pytest.mark.trio

MIB = 1 << 20


@pytest.fixture
async def site(
    autojump_clock: MockClock, cluster_text: ClusterText, request: pytest.FixtureRequest
) -> AsyncIterator[Sites]:
    """Three replicas; a test may say what else stands in their file."""
    config = Config.parse(cluster_text(3, extra=getattr(request, "param", "")))
    async with open_sites(config) as sites:
        yield sites


async def served(site: Sites, name: str = "CA") -> None:
    """Somebody else is served as if nothing had happened."""
    began_s = trio.current_time()
    stream = site.call(name)
    assert await ask(stream, b"SET", b"somebody", b"else") == b"+OK\r\n"
    assert round((trio.current_time() - began_s) * 1e6) <= 2 * ROUND_US
    await stream.aclose()


@pytest.mark.slow
async def test_a_client_that_never_reads_costs_bounded_memory(autojump_clock: MockClock, site: Sites) -> None:
    limits = site.cluster.config.limits
    writer = site.call("CA")
    assert await ask(writer, b"SET", b"large", bytes(100_000)) == b"+OK\r\n"
    stalled = site.call("CA")
    sent = 0
    tracemalloc.start()
    try:
        with trio.move_on_after(60):
            while True:
                await stalled.send_all(request(b"GET", b"large") * 50)
                sent += 50
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    most = limits.pipeline_commands + limits.client_reply_bytes // 100_000
    assert sent * len(request(b"GET", b"large")) < 2 * MIB, "its commands are not read for ever"
    assert held_bytes < 1.5 * most * 100_000
    await served(site)
    await stalled.aclose()
    await writer.aclose()
    await site.settled()


@pytest.mark.parametrize("site", ["[limits]\nclient_output_bytes = 4194304\n"], indirect=True)
async def test_a_client_that_leaves_too_many_replies_unread_is_cut_off(autojump_clock: MockClock, site: Sites) -> None:
    writer = site.call("CA")
    assert await ask(writer, b"SET", b"large", bytes(100_000)) == b"+OK\r\n"
    rude = site.call("CA")
    await rude.send_all(request(b"PING") + request(b"GET", b"large") * 1_000 + request(b"INCR", b"count"))
    await trio.sleep(5)
    assert site.gateways["CA"].connections == 1, "it is cut off though it reads nothing"
    said = json.loads(site.said.getvalue())
    assert (said["event"], said["text"], said["client"]) == ("client_closed", "too many replies unread", 2)
    assert said["unsent_bytes"] > 4 * MIB
    await served(site)
    await rude.aclose()
    await writer.aclose()
    await site.settled()


@pytest.mark.parametrize("site", ["[limits]\nclient_output_total_bytes = 8388608\n"], indirect=True)
async def test_with_too_many_replies_unread_by_all_the_one_that_leaves_most_is_cut_off(
    autojump_clock: MockClock, site: Sites
) -> None:
    writer = site.call("CA")
    assert await ask(writer, b"SET", b"large", bytes(100_000)) == b"+OK\r\n"
    rude = []
    for replies in (20, 50, 30):
        rude.append(site.call("CA"))
        await rude[-1].send_all(request(b"GET", b"large") * replies)
        await trio.sleep(5)
    assert site.gateways["CA"].connections == 3
    said = json.loads(site.said.getvalue())
    assert (said["event"], said["client"]) == ("client_closed", 3)
    await served(site)
    for client in (*rude, writer):
        await client.aclose()
    await site.settled()
    assert site.gateways["CA"].connections == 0


@pytest.mark.parametrize("site", ["[limits]\nclient_output_bytes = 4194304\n"], indirect=True)
async def test_one_reply_may_be_longer_than_all_that_may_wait(autojump_clock: MockClock, site: Sites) -> None:
    client = site.call("CA")
    await client.send_all(request(b"RPUSH", b"list", bytes(500_000)) * 10)
    received = b""
    while received.count(b"\n") < 10:
        received += await client.receive_some()
    await client.send_all(request(b"LRANGE", b"list", b"0", b"-1"))
    received = b""
    while len(received) < 5_000_000:
        received += await client.receive_some()
    assert received.startswith(b"*10\r\n$500000\r\n\0")
    assert site.said.getvalue() == ""
    await client.aclose()
    await site.settled()


async def test_a_client_that_reads_slowly_gets_everything_in_order(autojump_clock: MockClock, site: Sites) -> None:
    back = Wire()
    back.bytes_per_s = 20_000
    slow = site.call("CA", back=back)
    await ask(slow, b"SET", b"k", b"0")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(slow.send_all, request(b"INCR", b"k") * 5_000)
        expected = b"".join(b":%d\r\n" % number for number in range(1, 5_001))
        received = b""
        while len(received) < len(expected):
            received += await slow.receive_some(1_000)
        assert received == expected
    await served(site)
    await slow.aclose()
    await site.settled()


async def test_half_commands_and_closed_connections(autojump_clock: MockClock, site: Sites) -> None:
    before = tasks()
    whole = request(b"SET", b"key", b"value") + request(b"INCR", b"count")
    for cut in range(len(whole)):
        stream = site.call("CA")
        await stream.send_all(whole[:cut])
        if cut % 2:
            await trio.sleep(0.01)
        await stream.aclose()
    await served(site)
    await site.settled()
    assert tasks() == before


async def test_a_connection_that_breaks_in_the_middle_of_a_pipeline(autojump_clock: MockClock, site: Sites) -> None:
    """What was answered took effect, and what took effect did so once."""
    answered = 0
    for moment_us in range(0, 2 * ROUND_US, 3_000):
        there, back = Wire(), Wire()
        stream = site.call("CA", there=there, back=back)
        await stream.send_all(request(b"INCR", b"count") * 10)
        await trio.sleep(moment_us / 1e6)
        try:
            with trio.move_on_after(0):
                answered += (await stream.receive_some()).count(b":")
        finally:
            there.reset()
            back.reset()
            await stream.aclose()
    await site.settled()
    last = site.call("VA")
    count = int((await ask(last, b"GET", b"count")).split(b"\r\n")[1])
    assert answered <= count <= 10 * len(range(0, 2 * ROUND_US, 3_000))
    await last.aclose()


@pytest.mark.slow
async def test_a_thousand_idle_connections_hold_up_nobody(autojump_clock: MockClock, site: Sites) -> None:
    before = tasks()
    idle = [site.call("CA") for _ in range(1_000)]
    for stream in idle[::100]:
        assert await ask(stream, b"PING") == b"+PONG\r\n"
    assert site.gateways["CA"].connections == 1_000
    await served(site)
    await trio.sleep(60)
    async with trio.open_nursery() as nursery:
        for stream in idle:
            nursery.start_soon(ask, stream, b"PING")
    for stream in idle:
        await stream.aclose()
    await site.settled()
    assert tasks() == before


async def test_the_native_client_cancelled_at_any_step(autojump_clock: MockClock, site: Sites) -> None:
    before = tasks()
    step, injected, known = 0, True, 0
    while injected:
        step += 1
        async with Client(site.cluster.config, "CA", connect=site.connect, retry_ms=0) as client:
            with trio.CancelScope() as scope, at_step(step, scope.cancel) as injection:
                await client.incr("count")
            known += not scope.cancelled_caught
            injected = injection.injected
            with trio.fail_after(5):
                assert await client.incr("beside") == step, "the client goes on"
    await site.settled()
    stream = site.call("CA")
    count = int((await ask(stream, b"GET", b"count")).split(b"\r\n")[1])
    await stream.aclose()
    assert step > 10
    assert known <= count <= step
    await trio.sleep(1)
    assert tasks() == before


async def test_a_client_that_is_left_while_others_still_connect(autojump_clock: MockClock, site: Sites) -> None:
    """Whoever still asks learns that it is closed, at whatever step it ends."""
    before = tasks()
    for step in range(1, 40):
        outcomes: list[int | Rejected | Unknown] = []

        async def incr(client: Client, outcomes: list[int | Rejected | Unknown]) -> None:
            try:
                outcomes.append(await client.incr("count"))
            except (Rejected, Unknown) as error:
                outcomes.append(error)

        async with trio.open_nursery() as nursery:
            left = trio.Event()
            async with Client(site.cluster.config, "CA", connect=site.connect, retry_ms=0) as client:
                for _ in range(3):
                    nursery.start_soon(incr, client, outcomes)
                with at_step(step, left.set), trio.move_on_after(1):
                    await left.wait()
        assert len(outcomes) == 3
    await site.settled()
    assert tasks() == before


@pytest.mark.parametrize("fifo", [False, True])
async def test_a_command_that_is_too_large_is_rejected_and_the_connection_goes_on(
    autojump_clock: MockClock, site: Sites, fifo: bool
) -> None:
    connections = 0

    async def connect(address: Address) -> trio.abc.Stream:
        nonlocal connections
        connections += 1
        return await site.connect(address)

    async with Client(site.cluster.config, "CA", connect=connect, fifo=fifo) as kv:
        assert await kv.set("k", "v")
        for words in (
            ("SET", "k", bytes(MIB)),
            ("SET", "k", bytes(5 * MIB)),
            ("SET", "k" * 65_536, "v"),
            ("GET", bytes(MIB)),
            ("MSET", *["k", bytes(600_000)] * 2),
            ("MGET", *["k"] * 65_537),
            ("RPUSH", "l", *["v"] * 400_000),
        ):
            with pytest.raises(Rejected, match="too_large"):
                await kv.execute(*words)
        assert await kv.get("k") == b"v"
        assert await kv.incr("n") == 1
    assert connections == 1


async def test_a_load_balancer_learns_that_a_replica_has_no_quorum(autojump_clock: MockClock, site: Sites) -> None:
    probe = site.call("CA")
    assert await ask(probe, b"EXISTS", b"health") == b":0\r\n"
    assert b"role:master" in await ask(probe, b"INFO", b"replication")
    await site.cluster.stop("VA", "IR")
    await trio.sleep(5)
    assert await ask(probe, b"PING") == b"+PONG\r\n"
    assert b"role:slave\r\nmaster_link_status:down" in await ask(probe, b"INFO", b"replication")
    assert b"\r\nquorum:0\r\n" in await ask(probe, b"INFO", b"epaxos")
    assert (await ask(probe, b"EXISTS", b"health")).startswith(b"-")


class Crowd:
    """Connections to one replica whose commands arrive before the same turn."""

    def __init__(self, site, monkeypatch, size):
        gateway = site.gateways["CA"]
        self.connections = [Connection(gateway, gateway._server.client(number)) for number in range(size)]
        self.streams = []
        """Those of the clients' submissions that reach the engine. The replica's own have the stream 0."""
        queue = gateway.replica._driver.engine.admission.queue
        submit = type(queue).submit

        def noted(each, now_us, submission, **rest):
            if each is queue and submission.stream:
                self.streams.append(submission.stream)
            submit(each, now_us, submission, **rest)

        monkeypatch.setattr(type(queue), "submit", noted)

    def send(self, *lines):
        for connection, line in zip(self.connections, lines, strict=True):
            if line:
                connection.received(request(*line.encode().split()))

    async def replies(self):
        await trio.sleep(20)
        return [connection.outgoing() for connection in self.connections]


async def test_single_commands_of_one_turn_share_a_submission(autojump_clock, site, monkeypatch):
    crowd = Crowd(site, monkeypatch, 50)
    crowd.send(*(f"INCRBY k{number} {number}" for number in range(50)))
    assert await crowd.replies() == [b":%d\r\n" % number for number in range(50)]
    assert len(crowd.streams) == 2


async def test_reads_have_a_coalesced_submission_of_their_own_and_other_commands_none(
    autojump_clock, site, monkeypatch
):
    crowd = Crowd(site, monkeypatch, 7)
    crowd.send("SET a 1", "SET b 1", "GET x", "GET y", "MSET c 1 d 1", "FLUSHALL", "SET e " + "v" * 2_000)
    assert await crowd.replies() == [b"+OK\r\n"] * 2 + [b"$-1\r\n"] * 2 + [b"+OK\r\n"] * 3
    assert len(set(crowd.streams)) == 6


async def test_a_command_after_a_coalesced_command_keeps_its_order(autojump_clock, site, monkeypatch):
    crowd = Crowd(site, monkeypatch, 2)
    crowd.send("SET a 1", "APPEND k x")
    crowd.send("", "APPEND k yz")
    assert await crowd.replies() == [b"+OK\r\n", b":1\r\n:3\r\n"]
    crowd.send("", "GET k")
    assert await crowd.replies() == [b"", b"$3\r\nxyz\r\n"]
    pooled, _, behind, later = crowd.streams
    assert pooled == behind != later


async def test_local_replies_wait_for_a_coalesced_command_which_keeps_its_dialect(autojump_clock, site, monkeypatch):
    crowd = Crowd(site, monkeypatch, 3)
    crowd.send("", "", "HELLO 3")
    await crowd.replies()
    crowd.send("SET a 1", "GET k", "GET k")
    crowd.send("", "HELLO 3", "PING")
    assert [connection.outgoing() for connection in crowd.connections] == [b""] * 3
    _, old, new = await crowd.replies()
    assert old.startswith(b"$-1\r\n%") and new == b"_\r\n+PONG\r\n"
    assert len(crowd.streams) == 2


async def test_a_coalesced_command_holds_back_no_earlier_reply(autojump_clock, site, monkeypatch):
    crowd = Crowd(site, monkeypatch, 2)
    crowd.send("SET a 1", "INCR k")
    await trio.sleep(20)
    crowd.send("SET a 2", "INCR k")
    assert crowd.connections[1].outgoing() == b":1\r\n"


@pytest.mark.parametrize("ends_by", ["QUIT", "the end of input"])
async def test_a_connection_ends_only_after_its_coalesced_command(autojump_clock, site, monkeypatch, ends_by):
    crowd = Crowd(site, monkeypatch, 2)
    connection = crowd.connections[1]
    connection.transport = Mock()
    crowd.send("SET a 1", "INCR k")
    crowd.send("", "QUIT") if ends_by == "QUIT" else connection.input_ended()
    assert connection.outgoing() == b"" and not connection.transport.end.called
    assert (await crowd.replies())[1] == b":1\r\n" + b"+OK\r\n" * (ends_by == "QUIT")
    assert connection.has_more and connection.outgoing() == b"" and connection.transport.end.called


async def test_clients_that_return_one_by_one_share_the_submission_of_their_round(autojump_clock, site, monkeypatch):
    site.cluster.network.delay(us=200)
    await trio.sleep(2)  # a ping finds the peers near
    submissions, slowest_s = Crowd(site, monkeypatch, 0).streams, []

    async def client(number):
        async with site.call("CA") as stream:
            for count in range(1, 11 + number // 10 * 5):  # they leave ten at a time, and a round waits for them
                await trio.sleep(number / 100_000)
                began_s = trio.current_time()
                assert await ask(stream, b"INCR", b"k%d" % number) == b":%d\r\n" % count
                slowest_s.append(trio.current_time() - began_s)

    async with trio.open_nursery() as nursery:
        for number in range(50):
            nursery.start_soon(client, number)
    assert len(submissions) < len(slowest_s) / 3
    assert max(slowest_s) < 0.01


async def test_a_command_after_an_unknown_outcome_stays_in_its_stream(autojump_clock, site, monkeypatch):
    crowd = Crowd(site, monkeypatch, 2)
    site.cluster.disks["CA"].sync_us = 21_000_000
    crowd.send("SET a 1", "APPEND k x")
    assert all(reply.startswith(b"-UNKNOWN") for reply in await crowd.replies())
    site.cluster.disks["CA"].sync_us = 1_000
    crowd.send("SET a 2", "APPEND k yz")
    assert await crowd.replies() == [b"+OK\r\n", b":3\r\n"]
    assert crowd.streams[2:] == crowd.streams[1::-1]


async def test_the_clients_of_a_coalesced_submission_that_is_rejected_in_part_hear_the_truth(
    autojump_clock, site, monkeypatch
):
    crowd, driver = Crowd(site, monkeypatch, 4), site.gateways["CA"].replica._driver
    crowd.send("SET a 1", "SET b 1", "SET c 1", "SET d 1")
    await crowd.replies()
    monkeypatch.setattr(type(driver.memory), "look", lambda *_: False)
    driver._inbox.put(MemoryFull(driver.engine.me, "delete data", MIB))
    await trio.sleep(1)
    crowd.send("DEL a", "DEL b", "SET c 2", "DEL d")
    assert [reply[:4] for reply in await crowd.replies()] == [b":1\r\n", b":1\r\n", b"-OOM", b":1\r\n"]
    assert len(crowd.streams) == 4
