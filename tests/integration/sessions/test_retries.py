"""A client's retries do not multiply a write while its replica has no quorum."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

from epaxos.kv.machine import Kv
from tests.support.cluster import linked, running, until
from tests.support.gateway import Site, ask, receive_rest, words

pytestmark = pytest.mark.trio


@asynccontextmanager
async def gateway_at_ca(config):
    async with running(config, Kv) as cluster, trio.open_nursery() as nursery:
        yield cluster, Site(nursery, cluster.replicas["CA"])
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
async def test_only_the_writes_whose_clients_still_wait_take_effect(autojump_clock, make_config, protocol):
    async with gateway_at_ca(replace(make_config(3), protocol=protocol)) as (cluster, site):
        await cluster.stop("VA", "IR", cancel=True)
        await until(lambda: not cluster.replicas["CA"].status()["quorum"])
        await trio.sleep(3)
        assert (await ask(await site.connect(), "INCR visits")).startswith(b"-NOQUORUM"), "at its deadline"
        together = [await site.connect() for _ in range(8)]
        for client in together:  # a busy replica would coalesce them
            await client.send_all(words("INCR visits"))
        await trio.sleep(1)
        for client in together[1:]:
            await client.aclose()
        await together[0].send_eof()
        assert (await receive_rest(together[0])).endswith(b"not applied\r\n")
        patient = await site.connect()
        await patient.send_all(words("INCR visits"))
        await cluster.start("VA", "IR")
        await linked(cluster)
        assert await patient.receive_some() == b":1\r\n"
        await trio.sleep(15)
        assert await ask(await site.connect(), "GET visits") == b"$1\r\n1\r\n"


async def test_a_client_that_only_stops_sending_gets_its_replies(autojump_clock, make_config):
    async with gateway_at_ca(make_config(3)) as (_, site):
        client = await site.connect()
        for _ in range(3):  # each waits in the queue for the one before
            await client.send_all(words("INCR visits"))
            await trio.sleep(0.005)
        await client.send_eof()
        assert await receive_rest(client) == b":1\r\n:2\r\n:3\r\n"
