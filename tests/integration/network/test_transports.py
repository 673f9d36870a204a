"""What holds for plain sockets holds over TLS, and under both transports: generated cases on real connections."""

import os
import random
from collections import deque
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace

import pytest
import trio

from epaxos.client import Client
from epaxos.kv.server import gateway as gateways
from epaxos.kv.server.gateway import TOO_MANY_CLIENTS, Gateway
from epaxos.net import tcp
from epaxos.net.encrypted import RECORD_BYTES
from epaxos.net.endpoint import CLOSED, PIECE_BYTES, READ_BYTES, Endpoint, carry
from epaxos.net.loop import Loop
from epaxos.runtime.clock import now_us
from tests.support.fake_replica import FakeReplica, request
from tests.support.gateway import receive, receive_rest
from tests.support.lines import BUFFER_BYTES, Security, connect, eventually, line, listener, reset
from tests.support.pairs import Pairs

pytestmark = pytest.mark.trio

FULL_BYTES = 8 * BUFFER_BYTES + 2 * PIECE_BYTES
"""More than the kernel takes for a client that does not read."""
SIZES = (1, RECORD_BYTES, RECORD_BYTES + 1, PIECE_BYTES, PIECE_BYTES + 1, 2 * READ_BYTES + 1, FULL_BYTES)
NOISE = random.Random(1).randbytes(2 * FULL_BYTES)


@asynccontextmanager
async def carrying(transport):
    """Yield the function that carries a connection, and a nursery that ends with the block."""
    with closing(Loop()) as loop:
        async with trio.open_nursery() as nursery:
            loop.may_doze = True
            nursery.start_soon(loop.run, loop.read_dozing)
            yield (loop.carry if transport == "loop" else carry), nursery
            nursery.cancel_scope.cancel()


# ------------------------------------------------------------------------------------------------------------ bytes


class Talker(Endpoint):
    """Sends what it is given, and holds its transport to the rules of `Endpoint`."""

    def __init__(self, *, tells_the_end):
        self.heard, self.ends, self.why = b"", 0, None
        self.given_bytes = self.sent_bytes = 0
        self._tells_the_end = tells_the_end
        self._queue = deque()

    async def run(self, carry, stream, rest=b""):
        self.why = await carry(stream, self, rest)

    def say(self, data, how="urgent"):
        self._queue.append((now_us() + 2_000 if how == "due later" else 0, data))
        self.transport.wake(urgent=how != "not urgent")

    def received(self, data):
        assert not self.ends, "input after its end"
        self.heard += data

    def input_ended(self):
        self.ends += 1

    def outgoing(self):
        assert self.sent_bytes == self.given_bytes, "it is asked for more before the last has been sent"
        if not self._queue or self._queue[0][0] > now_us():
            return b""
        _, data = self._queue.popleft()
        self.given_bytes += len(data)
        self.has_more = bool(self._queue) or not self._tells_the_end
        return data

    def sent(self, size_bytes):
        self.sent_bytes += size_bytes
        assert self.sent_bytes <= self.given_bytes

    @property
    def due_us(self):
        return self._queue[0][0] if self._queue else None


async def talk(case, security):
    first = NOISE[: case["first"]]
    async with (
        line(security, first) as (near, far),
        line(security, b"!") as (other, others_far),
        carrying(case["transport"]) as (carries, nursery),
    ):
        talker, neighbour = Talker(tells_the_end=case["tells the end"]), Talker(tells_the_end=True)
        rest = await far.receive_some(1) if case["read before"] else b""  # as the handshake of peers leaves it
        nursery.start_soon(talker.run, carries, far, rest)
        nursery.start_soon(neighbour.run, carries, others_far)
        await eventually(lambda: talker.heard == first and neighbour.heard)

        async def neighbour_is_served():
            neighbour.say(b"served")
            assert await receive(other, 6) == b"served"

        output = [NOISE[: FULL_BYTES + case["output"] % PIECE_BYTES]] * (case["reader"] == "stalls") + [
            NOISE[1 : 1 + case["output"]]
        ]
        talker.say(output[0])
        if case["reader"] == "stalls":
            await eventually(lambda: talker.given_bytes)
            await neighbour_is_served()
            assert talker.sent_bytes < FULL_BYTES, "bytes count as sent that the kernel has not taken"
            talker.say(output[1])
        elif case["reader"] == "between two":
            assert await receive(near, len(output[0])) == output.pop()
        output.append(NOISE[2 : 2 + case["next output"]])
        talker.say(output[-1], case["wake"])

        async def send():
            await near.send_all(NOISE[3 : 3 + case["input"]])
            if case["end"] == "tls notice" and security.is_encrypted:
                await near.under.send_all(near.cipher.farewell())
            elif case["end"] in ("tls notice", "half close"):
                await near.under.send_eof()

        async with trio.open_nursery() as sending:
            if case["held"]:
                talker.transport.hold()
            sending.start_soon(send)
            await neighbour_is_served()
            if case["dozes"]:
                talker.transport.doze()
                await neighbour_is_served()
            if case["held"]:  # a task may be in the middle of one read
                assert len(talker.heard) - len(first) <= (case["transport"] == "tasks") * READ_BYTES
                talker.transport.resume()
        await eventually(lambda: len(talker.heard) >= len(first) + case["input"])
        assert talker.heard == first + NOISE[3 : 3 + case["input"]]

        if case["end"] == "reset":
            reset(near.under)
            await eventually(lambda: talker.why or talker.ends)
        else:
            assert await receive(near, sum(map(len, output))) == b"".join(output)
            await eventually(lambda: talker.sent_bytes == talker.given_bytes)
            await eventually(lambda: talker.ends or case["end"] == "by the endpoint")
            if case["held"]:  # an endpoint resumes whenever it has room again, also after the end of its input
                talker.transport.hold()
                talker.transport.resume()
                await neighbour_is_served()
            assert talker.why is None, "a half-closed client may still wait for replies"
            talker.transport.end(CLOSED)
            await eventually(lambda: talker.why == CLOSED)
        assert talker.ends <= 1
        await neighbour_is_served()


async def test_all_bytes_arrive_in_order_and_a_stalled_connection_holds_up_no_other(securities):
    pairs = Pairs(
        security=Security.KINDS,
        transport=("loop", "tasks"),
        first=(1, RECORD_BYTES + 1),
        input=SIZES,
        held=(False, True),
        dozes=(False, True),
        output=SIZES,
        reader=("at the end", "between two", "stalls"),
        wake=("urgent", "not urgent", "due later"),
        end=("by the endpoint", "half close", "tls notice", "reset"),
        **{"next output": SIZES, "tells the end": (False, True), "read before": (False, True)},
    )
    for case in pairs.cases(seed=1, times=2):
        print(case)
        await talk(case, securities[case["security"]])
        pairs.count(**case)
    pairs.check()


# ------------------------------------------------------------------------------------------------------ a client port

VALUE = NOISE[: PIECE_BYTES + 1]
REPLY = b"$%d\r\n%b\r\n" % (len(VALUE), VALUE)
OUTPUT_BYTES = 4 * FULL_BYTES
"""The limit on unread replies."""


class Port:
    """A gateway behind a real listener, as `serve_clients` sets it up."""

    def __init__(self, security, case, carries, port, clients):
        self.replica = FakeReplica()
        self.replica.tls = security.port()
        limit = "client_output_total_bytes" if case["bound"] == "for all" else "client_output_bytes"
        limits = replace(security.config.limits, connections=case["places"], **{limit: OUTPUT_BYTES})
        self.gateway = Gateway(self.replica, limits, carry=carries)
        self._security, self._port, self._clients = security, port, clients
        self._case = case

    def connect(self):
        under = connect(self._port)
        self._clients.callback(under.socket.close)
        return under

    async def crowd(self, size):
        """Let clients arrive. Return those that are served, and how many of the others have read the reason."""
        served, told = [], []

        async def ping(under):
            with suppress(trio.BrokenResourceError):
                stream = await self._security.call(under, b"PING\r\n")
                reply = await stream.receive_some()
                assert reply in (b"+PONG\r\n", TOO_MANY_CLIENTS, b"")
                assert self.gateway.connections <= self._case["places"]
                (served if reply == b"+PONG\r\n" else told).extend([stream] if reply else [])

        async with trio.open_nursery() as nursery:
            for _ in range(size):
                if self._case["arrival"] == "at once":
                    nursery.start_soon(ping, self.connect())
                else:
                    await ping(self.connect())
        return served, len(told)

    async def misbehave(self, stream, witness):
        """Read too slowly, or not at all. Return True if the client keeps its place."""
        kind = self._case["client"]
        count = 2 * OUTPUT_BYTES // len(VALUE) if kind.endswith("never reads") else OUTPUT_BYTES // len(VALUE) // 2
        evicted = self.gateway.traffic.evicted
        if kind.startswith("subscriber"):
            await stream.send_all(request(b"SUBSCRIBE", b"news"))
            await receive(stream, len(request(b"subscribe", b"news")) + len(b":1\r\n"))
            for _ in range(count):
                await witness.send_all(request(b"PUBLISH", b"news", VALUE))
                await receive(witness, len(b":1\r\n"))
            expected = request(b"message", b"news", VALUE) * count
        else:
            await witness.send_all(request(b"SET", b"k", VALUE))
            assert await receive(witness, 5) == b"+OK\r\n"
            self.replica.holding, before = True, len(self.replica.submitted)
            commands = self.replica.commands
            await stream.send_all(request(b"GET", b"k") * count)
            await eventually(lambda: self.replica.commands == commands + count)
            self.replica.holding = False
            for at in range(before, len(self.replica.submitted)):
                self.replica.answer(at)
            expected = REPLY * count
        await witness.send_all(b"PING\r\n")
        assert await receive(witness, 7) == b"+PONG\r\n"
        assert self.gateway.traffic.evicted - evicted == kind.endswith("never reads")
        if not kind.endswith("never reads"):
            assert await receive(stream, len(expected)) == expected
        return not kind.endswith("never reads")


async def fill_and_empty(case, port):
    places, gateway = case["places"], port.gateway
    strangers = [port.connect() for _ in range(case["stranger"] != "none")]
    for under in strangers:
        await under.send_all({"silent": b"", "in its handshake": b"\x16\x03\x01"}[case["stranger"]])
    await eventually(lambda: gateway.connections == len(strangers))
    refused = gateway.traffic.turned_away
    served, told = await port.crowd(places - len(strangers) + case["too many"])
    assert (len(served), gateway.connections) == (places - len(strangers), places)
    assert gateway.traffic.turned_away - refused == case["too many"]
    assert told >= min(case["too many"], gateways.TURNING_AWAY_MAX), "a refused client cannot read why"

    if not await port.misbehave(served[0], served[1]):
        await eventually(lambda: gateway.connections == places - 1)
        served[0] = (await port.crowd(1))[0][0]

    for stream in served:
        if case["leaving"] == "quit":
            await stream.send_all(b"QUIT\r\n")
            assert await receive_rest(stream) == b"+OK\r\n"
        elif case["leaving"] == "reset":
            reset(stream.under)
        else:
            await (stream.aclose() if case["leaving"] == "close" else stream.under.send_eof())
    for under in strangers:
        (reset if case["leaving"] == "reset" else lambda under: under.socket.close())(under)
    await eventually(lambda: gateway.connections == 0)


async def test_a_port_keeps_its_limits_and_gets_its_places_back(securities, monkeypatch):
    monkeypatch.setattr(gateways, "_CLOSING_US", 600_000_000)  # a busy machine is not a slow client
    monkeypatch.setattr(gateways, "TURNING_AWAY_MAX", 3)
    monkeypatch.setattr(tcp, "_ROOM_MIN", tcp._ROOM_MIN // tcp.ACCEPTS_MAX * 2)
    monkeypatch.setattr(tcp, "ACCEPTS_MAX", 2)
    pairs = Pairs(
        security=Security.KINDS,
        transport=("loop", "tasks"),
        places=(3, tcp._ROOM_MIN + 2),
        arrival=("one by one", "at once"),
        stranger=("none", "silent", "in its handshake"),
        client=("reads late", "never reads", "subscriber reads late", "subscriber never reads"),
        bound=("for one", "for all"),
        leaving=("close", "half close", "reset", "quit"),
        **{"too many": (0, 1, gateways.TURNING_AWAY_MAX + 2)},
    )
    for case in pairs.cases(seed=1, times=1):
        print(case)
        async with AsyncExitStack() as stack, carrying(case["transport"]) as (carries, nursery):
            listening = await stack.enter_async_context(await listener())
            port = Port(securities[case["security"]], case, carries, listening, stack)
            nursery.start_soon(trio.serve_listeners, port.gateway.serve, [tcp.Eager(listening, port.gateway.room)])
            for _ in range(2):
                await fill_and_empty(case, port)
        pairs.count(**case)
    pairs.check()


# -------------------------------------------------------------------------------------------- clients that stop waiting


@asynccontextmanager
async def queue_port(security):
    """Yield a gateway that the loop carries, and its listener."""
    async with await listener() as listening, carrying("loop") as (carries, nursery):
        replica = FakeReplica()
        replica.tls = security.port()
        gateway = Gateway(replica, security.config.limits, carry=carries)
        nursery.start_soon(gateway.blocked_clients.run)
        nursery.start_soon(trio.serve_listeners, gateway.serve, [listening])
        yield gateway, listening


@pytest.mark.parametrize("kind", ["plain", "tls"])
async def test_no_element_goes_to_a_client_that_left_during_the_turn_of_its_pop(securities, monkeypatch, kind):
    async with queue_port(securities[kind]) as (gateway, listening), connect(listening) as under:
        worker = await securities[kind].call(under, b"RPUSH jobs job\r\n")
        assert await receive(worker, 4) == b":1\r\n"
        replica = gateway.replica
        answer = replica.answer

        def answer_too_late(at):
            under.socket.close()
            answer(at)

        monkeypatch.setattr(replica, "answer", answer_too_late)
        await worker.send_all(b"BLPOP jobs 0\r\n")
        await eventually(lambda: gateway.connections == 0 and not gateway.blocked_clients.holds_elements)
        assert list(replica.notifications.look(b"jobs") or ()) == [b"job"]


async def test_a_native_client_withdraws_its_pop_although_a_forked_child_has_the_socket(securities):
    async with queue_port(securities["plain"]) as (gateway, listening), AsyncExitStack() as child:

        async def connect_and_fork(address):
            stream = connect(listening)
            child.callback(os.close, os.dup(stream.socket.fileno()))
            return stream

        async with Client(FakeReplica.config, retry_ms=0, connect=connect_and_fork, connect_timeout_ms=600_000) as kv:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(kv.execute, "BLPOP", "jobs", 0)
                await eventually(lambda: len(gateway.blocked_clients) == 1)
                nursery.cancel_scope.cancel()
            await eventually(lambda: len(gateway.blocked_clients) == 0)
