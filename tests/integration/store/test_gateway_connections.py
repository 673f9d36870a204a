"""Half-closed connections, and the list of connections."""

from collections.abc import AsyncIterator
from contextlib import closing
from itertools import product

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from epaxos.kv.server.context import CONNECTION_BYTES
from epaxos.kv.server.gateway import Gateway
from epaxos.net.encrypted import TlsStream
from epaxos.net.endpoint import carry
from epaxos.net.loop import Loop
from epaxos.node.config.limits import LimitsConfig
from tests.conftest import WITHIN_S
from tests.support.fake_replica import FakeReplica
from tests.support.gateway import Site
from tests.support.lines import Security, connect, listener

pytestmark = pytest.mark.trio

Line = tuple[FakeReplica, TlsStream]


@pytest.fixture(params=product(["loop", "tasks"], ["plain", "tls"]), ids="-".join)
async def line(request: pytest.FixtureRequest, securities: dict[str, Security]) -> AsyncIterator[Line]:
    """A TCP connection to a gateway, under each transport, with and without TLS."""
    (transport, security), replica = request.param, FakeReplica()
    replica.tls = securities[security].port()
    with closing(Loop()) as loop:
        gateway = Gateway(replica, LimitsConfig(), carry=loop.carry if transport == "loop" else carry)
        async with await listener() as port, connect(port) as under, trio.open_nursery() as nursery:
            nursery.start_soon(loop.run, lambda: None)
            nursery.start_soon(gateway.serve, await port.accept())
            yield replica, await securities[security].call(under)
            nursery.cancel_scope.cancel()


async def rest(stream: TlsStream) -> bytes:
    with trio.fail_after(WITHIN_S):
        return b"".join([data async for data in stream])


@pytest.mark.parametrize("tail", [b"", b"INCR unfinished", b"BLPOP jobs 0\r\nINCR n\r\n"])
async def test_a_half_closed_client_gets_its_replies(line: Line, tail: bytes) -> None:
    replica, stream = line
    replica.holding = True
    await stream.send_all(b"INCR n\r\nPING\r\n" + tail)
    await stream.under.send_eof()
    await replica.has_submitted.wait()
    with trio.fail_after(WITHIN_S):
        await wait_all_tasks_blocked(0.02)  # the end of the input does not keep the loop busy
    replica.answer(0)
    assert await rest(stream) == b":1\r\n+PONG\r\n"


async def test_a_half_closed_client_gets_more_replies_than_the_socket_holds(line: Line) -> None:
    _, stream = line
    value = b"x" * 50_000
    await stream.send_all(b"SET k %b\r\n" % value + b"GET k\r\n" * 200)
    await stream.under.send_eof()
    assert (await rest(stream)).count(value) == 200


async def test_client_list_shows_the_open_connections(nursery: trio.Nursery) -> None:
    site = Site(nursery)

    async def listed(options: str) -> list[tuple[str, str, str]]:
        rows = (await site.ask(f"CLIENT LIST{options}")).decode().split("\r\n")[1].splitlines()
        found = [dict(pair.split("=") for pair in row.split()) for row in rows]
        return [(each["id"], each["name"], each["flags"]) for each in found]

    await site.client("CLIENT SETNAME worker", "BLPOP jobs 0")
    await site.client("SUBSCRIBE news")
    assert await listed("") == [("1", "worker", "b"), ("2", "", "P"), ("3", "", "N")]
    assert await listed(" TYPE pubsub") == await listed(" ID 2 3") == [("2", "", "P")]
    assert await listed(" TYPE replica") == []
    assert await site.ask("CLIENT LIST TYPE odd") == b"-ERR Unknown client type 'odd'\r\n"
    assert await site.ask("CLIENT LIST ID x") == b"-ERR Invalid client ID\r\n"
    assert await site.ask("CLIENT LIST ID") == b"-ERR syntax error\r\n"


async def test_the_list_shows_what_a_client_holds(nursery: trio.Nursery) -> None:
    site = Site(nursery)
    stream = await site.client("MULTI", f"SET k {'x' * 5_000}")
    await stream.send_all(b"GET unfinished")
    await wait_all_tasks_blocked()
    row = dict(field.split(b"=") for field in (await site.ask("CLIENT LIST ID 1")).split()[1:])
    assert (row[b"qbuf"], row[b"omem"]) == (b"14", b"0")
    assert int(row[b"tot-mem"]) - 14 - CONNECTION_BYTES == int(row[b"multi-mem"]) > 5_000


async def test_kill_closes_the_connections_that_match_all_filters(nursery: trio.Nursery) -> None:
    site = Site(nursery)
    blocked, _subscriber = await site.client("BLPOP jobs 0"), await site.client("SUBSCRIBE news")
    for wrong in ("ID x", "ID 0", "TYPE odd", "ID 1 TYPE", "ID 1 COLOUR red", "SKIPME maybe", "10.0.0.9:1"):
        assert (await site.ask(f"CLIENT KILL {wrong}")).startswith(b"-ERR"), wrong
    for nobody in ("ID 1 TYPE pubsub", "USER nobody", "ADDR 10.0.0.9:1"):
        assert await site.ask(f"CLIENT KILL {nobody}") == b":0\r\n"
    assert await site.ask("CLIENT KILL TYPE normal") == b":1\r\n"
    assert await blocked.receive_some() == b""
    assert await site.ask("RPUSH jobs a") + await site.ask("LLEN jobs") == b":1\r\n:1\r\n"
    assert await site.ask("CLIENT KILL ID 2") + await site.ask("PUBLISH news x") == b":1\r\n:0\r\n"
    itself = await site.client("CLIENT KILL TYPE normal SKIPME no", "PING")
    assert b"".join([data async for data in itself]) == b":1\r\n"
