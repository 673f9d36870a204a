"""A replica that stops takes no new commands, and answers those under way."""

import logging
import socket
from functools import partial

import pytest
import trio
import trio.testing
from trio.testing import MockClock

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.net.endpoint import DRAIN_S
from epaxos.node.config import Config
from epaxos.node.embedding import object_port
from tests.conftest import WITHIN_S
from tests.support.gateway import ask, receive_rest, serve_fake, words
from tests.support.serving import Served, each_way, served

__all__ = ["served"]  # the fixture
pytestmark = pytest.mark.trio


async def sent(served: Served, data: bytes) -> trio.abc.Stream:
    """Return a connection to CA whose commands are under way."""
    await (stream := served.call("CA")).send_all(data)
    await trio.sleep(0.005)
    return stream


async def stop(served: Served, within_s: float = DRAIN_S / 4) -> None:
    with trio.fail_after(within_s):
        await served.stop("CA")


@pytest.mark.parametrize(
    ("commands", "end"),
    [
        ("incr n", b":1\r\n"),
        ("brpop jobs 0", b"job\r\n"),
        ("blmove jobs taken left left 0", b"job\r\n"),
        ("xreadgroup group g me block 0 noack streams s >", b"job\r\n"),
        ("brpop jobs 0; incr n", b"job\r\n:1\r\n"),
    ],
)
@each_way
async def test_drain_answers_the_commands_under_way(
    autojump_clock: MockClock, served: Served, commands: str, end: bytes
) -> None:
    for each in "rpush jobs job", "xadd s 1 name job", "xgroup create s g 0":
        await ask(served.call("CA"), each)
    stream = await sent(served, words(commands))
    await stop(served)
    assert (await receive_rest(stream)).endswith(end)


@each_way
async def test_drain_closes_waiting_clients_without_a_reply(autojump_clock: MockClock, served: Served) -> None:
    await ask(subscriber := served.call("CA"), "subscribe news")
    streams = [subscriber, served.call("CA"), await sent(served, words("blpop jobs 0; incr n"))]
    await trio.sleep(1)
    streams.append(await sent(served, words("blpop jobs 0")))
    await stop(served)
    assert [await receive_rest(each) for each in streams] == [b""] * 4
    assert await ask(served.call("VA"), "exists n") == b":0\r\n"


@pytest.mark.parametrize("cut", [len(words("incr n")), len(words("incr n")) + 5])
@each_way
async def test_drain_takes_the_rest_of_a_pipeline(
    autojump_clock: MockClock, served: Served, nursery: trio.Nursery, cut: int
) -> None:
    pipeline = words("incr n; incr n")
    stream = await sent(served, pipeline[:cut])
    nursery.start_soon(stop, served)
    await trio.sleep(0.005)
    await stream.send_all(pipeline[cut:])
    assert await receive_rest(stream) == b":1\r\n:2\r\n"


@pytest.mark.parametrize("together", [1, 60])
@each_way
async def test_drain_answers_all_that_it_took_from_a_client_that_never_pauses(
    autojump_clock: MockClock, served: Served, together: int
) -> None:
    stream = served.call("CA")

    async def send() -> None:
        with pytest.raises(trio.BrokenResourceError):
            while True:
                await stream.send_all(words("incr n") * together)
                await trio.sleep(0.02)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send)
        await trio.sleep(0.2)
        await stop(served, DRAIN_S * 3 / 4)
        answered = (await receive_rest(stream)).count(b":")
        nursery.cancel_scope.cancel()
    assert answered and await ask(served.call("VA"), "incrby n 0") == b":%d\r\n" % answered


@each_way
async def test_drain_ends_in_time_without_a_quorum(autojump_clock: MockClock, served: Served) -> None:
    served.cut_off("CA")
    await sent(served, words("incr n"))
    await stop(served, DRAIN_S + 0.1)


async def test_a_reply_in_the_kernel_survives_a_further_command(nursery: trio.Nursery) -> None:
    stopping, value = trio.Event(), bytes(15_000)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = listener.socket.getsockname()
    nursery.start_soon(partial(serve_fake, [listener], until=stopping.wait))
    with trio.socket.socket() as narrow, trio.fail_after(WITHIN_S):
        narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
        await narrow.connect(address)
        reply = await ask(stream := trio.SocketStream(narrow), "echo", value)
        stopping.set()
        for _ in range(100):
            await trio.lowlevel.checkpoint()
        with pytest.raises(OSError):
            await trio.open_tcp_stream(*address)
        await stream.send_all(words("ping"))
        while len(reply) < len(value):
            reply += await stream.receive_some()


async def test_a_stop_outlasts_a_client_that_goes_while_its_reply_is_in_the_kernel() -> None:
    stopping = trio.Event()
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    with trio.fail_after(WITHIN_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(serve_fake, [listener], until=stopping.wait))
            with trio.socket.socket() as narrow:
                narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
                await narrow.connect(listener.socket.getsockname())
                await ask(trio.SocketStream(narrow), "echo", bytes(15_000))
                stopping.set()
                await trio.testing.wait_all_tasks_blocked()


class Files(epaxos.Replicated):
    @epaxos.writes
    def take(self, size: int) -> bytes:
        return bytes(size)


@pytest.mark.parametrize("is_sql", [False, True])
async def test_an_embedded_replica_answers_the_call_of_a_worker(cluster_text, tmp_path, monkeypatch, is_sql) -> None:
    config, size = Config.parse(cluster_text(1, ports=free_ports(2))), 200_000
    options = {"data": tmp_path, "clients": True, "log": logging.getLogger("stop")}
    answer, is_applied = object_port._answer, trio.Event()

    async def during_the_stop(handler, *args):
        reply, port = await answer(handler, *args), handler.replica.machine.port
        if len(reply) > size:
            is_applied.set()
            while port.handler is not None:  # noqa: ASYNC110
                await trio.sleep(0.3)
        return reply

    async def work() -> None:
        async with epaxos.connect(epaxos.SqliteMachine if is_sql else Files, config, timeout_s=20) as worker:
            found = await (worker.query(f"SELECT zeroblob({size})") if is_sql else worker.take(size))
            assert found in (bytes(size), [(bytes(size),)])

    monkeypatch.setattr(object_port, "_answer", during_the_stop)
    monkeypatch.setattr(object_port, "DRAIN_S", WITHIN_S)
    if is_sql:
        opening = epaxos.open_replica(config, "CA", epaxos.SqliteMachine, **options)
    else:
        opening = epaxos.replicate(Files, config, "CA", **options)
    with trio.fail_after(WITHIN_S):
        async with trio.open_nursery() as nursery, opening:
            nursery.start_soon(work)
            await is_applied.wait()
