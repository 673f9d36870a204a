"""Calls between replicas over TCP: slow or absent name servers, several addresses, the kernel's slow start."""

import io
import socket
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import trio

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.net import tcp
from epaxos.node.config import Address
from epaxos.node.observe.logger import Log
from epaxos.node.peers import tcp_network
from epaxos.testing.virtual.disk import VirtualDisk
from tests.conftest import WITHIN_S
from tests.support.cluster import History

pytestmark = pytest.mark.trio


class NameServer(trio.abc.HostnameResolver):
    """Gives `hosts` for every name, and is down without any. Replicas listen on 127.0.0.1."""

    def __init__(self, delay_s: float = 0) -> None:
        self.delay_s = delay_s
        self.hosts = ["127.0.0.2", "127.0.0.1"]
        trio.socket.set_custom_hostname_resolver(self)

    async def getaddrinfo(self, host: Any, port: Any, *_: Any) -> Any:
        await trio.sleep(self.delay_s)
        if not self.hosts:
            raise socket.gaierror(socket.EAI_AGAIN, "no name server")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each, port)) for each in self.hosts]

    async def getnameinfo(self, sockaddr: Any, flags: int) -> Any:
        raise NotImplementedError


def two_at(host: str, handshake_ms: int = 60_000) -> epaxos.Config:
    tables = [
        f'[[replica]]\nname = "{name}"\npeer = "{host}:{peer}"\npeer_listen = "127.0.0.1:{peer}"\n'
        f'client = "127.0.0.1:{client}"\n'
        for name, (peer, client) in (("A", free_ports(2)), ("B", free_ports(2)))
    ]
    limits = f"[limits]\nhandshake_timeout_ms = {handshake_ms}\nrequest_timeout_ms = 60000\n"
    return epaxos.Config.parse("".join(['cluster = "c"\nsecret = "s"\n', *tables, limits]))


async def test_a_lookup_may_take_longer_than_the_handshake() -> None:
    NameServer(delay_s=0.6)
    config = two_at("peer.test", handshake_ms=500)
    with trio.fail_after(WITHIN_S):
        async with (
            epaxos.open_replica(config, "A", History(), data=VirtualDisk()) as replica,
            epaxos.open_replica(config, "B", History(), data=VirtualDisk()),
        ):
            assert await replica.propose(b"x") == b"1"


async def test_a_call_goes_to_the_last_address_that_a_name_server_gave() -> None:
    config = two_at("peer.test")
    (here,) = await trio.open_tcp_listeners(port := config.replicas[1].peer.port, host="127.0.0.1")
    (moved,) = await trio.open_tcp_listeners(port, host="127.0.0.2")
    names = NameServer()
    async with here, moved:
        for answers in product(([], ["127.0.0.1"], ["127.0.0.2"]), repeat=3):
            network, known = tcp_network.TcpNetwork(config, 0), []
            for names.hosts in answers:
                if known := names.hosts or known:
                    async with await network.dial(1) as stream:
                        assert stream.socket.getpeername() == (*known, port)
                else:
                    with pytest.raises(OSError, match="no name server"):
                        await network.dial(1)


@pytest.mark.parametrize(
    ("host", "setting", "warns"), [("peer.test", "1", True), ("peer.test", "0", False), ("127.0.0.1", "1", False)]
)
async def test_a_start_warns_of_slow_start_on_links_to_other_machines(
    host: str, setting: str, warns: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcp_network, "SLOW_START", tmp_path / "setting")
    tcp_network.SLOW_START.write_text(f"{setting}\n")
    said = io.StringIO()
    (listener,) = await tcp_network.TcpNetwork(two_at(host), 0, Log("A", out=said)).listen()
    await listener.aclose()
    assert ("net.ipv4.tcp_slow_start_after_idle=0" in said.getvalue()) == warns


@pytest.mark.parametrize(("name", "warns"), [("db1.test", True), ("localhost", False)])
async def test_listen_binds_a_repeated_address_once_and_warns_of_the_loopback(name: str, warns: bool) -> None:
    NameServer().hosts = ["127.0.1.1", "127.0.1.1"]
    (listener,) = await tcp.listen_on(Address(name, *free_ports(1)), Log("A", out=(out := io.StringIO())))
    await listener.aclose()
    assert ("only for 127.0.1.1" in out.getvalue()) == warns
