"""Both sides of the bounds on what clients and their servers take from each other."""

import json
import socket
from dataclasses import replace
from time import monotonic
from types import SimpleNamespace

import pytest
import trio

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.cli import restore_keys, status
from epaxos.client import Client
from epaxos.kv.machine import PyKv
from epaxos.node.config import Address, Config
from epaxos.node.ports import busy_reply
from epaxos.node.security.users import Users
from tests.conftest import WITHIN_S
from tests.support.fake_replica import FakeReplica
from tests.support.gateway import open_sites, receive_rest

pytestmark = pytest.mark.trio


async def test_the_admin_port_closes_a_request_that_does_not_end(cluster_text, tmp_path):
    config = Config.parse(cluster_text(1, ports=free_ports(2)))
    async with epaxos.open_replica(config, "CA", data=tmp_path / "CA", admin=True) as replica:
        await replica.append(b"entry")
        async with await trio.open_tcp_stream(*config.replica("CA").client) as stream:
            await stream.send_all(b"*1\r\n$70000\r\n".ljust((1 << 16) + 1))
            assert (await receive_rest(stream)).startswith(b"-")


async def test_only_so_much_of_a_status_page_is_read(cluster_text, monkeypatch, nursery):
    async def serve(stream):
        await stream.receive_some()
        await stream.send_all(
            b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps({"name": "CA", "not_ready_reason": "loading"}).encode()
        )
        await trio.sleep_forever()

    monkeypatch.setattr(status, "_PAGE_BYTES_MAX", 60)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    nursery.start_soon(trio.serve_listeners, serve, [listener])
    replica = replace(Config.parse(cluster_text(1)).replica("CA"), http=Address(*listener.socket.getsockname()))
    assert await status._why_closed(replica) == "loading"


async def test_busy_reply_answers_more_callers_than_it_takes_at_a_time(monkeypatch):
    monkeypatch.setattr(busy_reply, "CONNECTIONS_MAX", 2)
    driver = SimpleNamespace(hosted=SimpleNamespace(reading_since_s=monotonic() - 60), tls=FakeReplica.tls)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    callers = [socket.create_connection(listener.socket.getsockname(), WITHIN_S) for _ in range(5)]
    for caller in callers:
        caller.sendall(b"PING\r\n")
    async with listener:
        with busy_reply.replying_busy(driver, [listener], Users):
            for caller in callers:
                with caller:
                    assert caller.recv(1_000).startswith(f"-{busy_reply.IN_A_READ}".encode())


async def test_a_read_that_was_in_flight_at_two_crashes_goes_to_no_third_replica(autojump_clock, cluster_text):
    async def connect(address):
        name = next(each.name for each in config.replicas if each.client == address)
        if name in crashed:
            raise ConnectionRefusedError
        stream = await sites.connect(address)
        send_all = stream.send_all

        async def send_or_crash(data):
            await send_all(data)
            if b"poison" in data:
                crashed.append(name)
                await sites.kill(name)

        stream.send_all = send_or_crash
        return stream

    config, crashed = Config.parse(cluster_text(5)), []
    async with open_sites(config) as sites, Client(config, "CA", connect=connect, retry_ms=30_000) as kv:
        with pytest.raises(epaxos.Unknown, match="stopped with this command in flight"):
            await kv.execute("GET", "poison")
        assert len(crashed) == 2


async def test_a_script_that_restores_keys_fits_the_limit_of_values(cluster_text):
    texts = (f"{cluster_text(1)}[limits]\nvalue_bytes = {size_bytes}\n" for size_bytes in (10_000, 500_000))
    writers = [
        restore_keys.KeyRestore(PyKv().store, (b"",), Config.parse(text), restore_keys.Choices(), print)
        for text in texts
    ]
    assert [writer._script_bytes for writer in writers] == [5_000, 1 << 16]
