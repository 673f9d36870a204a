"""Where a replica listens: addresses that are busy for a moment, absent, or not those that others use."""

import errno
import io
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest
import trio

from epaxos.errors import AddressUnavailable, ConfigError
from epaxos.net import tcp
from epaxos.net.tcp import Eager, listen_on, reserve
from epaxos.node.config import Address, Config
from epaxos.node.observe.logger import Log
from epaxos.node.peers.tcp_network import TcpNetwork
from epaxos.runtime.terminal.console import EXIT_FAILED, exit_code

pytestmark = pytest.mark.trio


@pytest.fixture
def taken() -> Iterator[socket.socket]:
    """A listening socket of another program."""
    with socket.create_server(("127.0.0.1", 0)) as other:
        yield other


async def test_an_address_that_is_busy_for_a_moment_is_waited_for(taken: socket.socket) -> None:
    class Told(io.StringIO):
        """Ends the other program at the first line."""

        def write(self, line: str) -> int:
            taken.close()
            return super().write(line)

    said = Told()
    address = Address(*taken.getsockname())
    (listener,) = await listen_on(address, Log("CA", out=said))
    assert listener.socket.getsockname() == tuple(address)
    assert said.getvalue().count("address_busy") == 1
    await listener.aclose()


async def test_an_address_that_stays_busy_is_not_a_configuration_error(
    taken: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcp, "WAIT_S", 0.2)
    with pytest.raises(AddressUnavailable, match=r"in use.* try again later") as raised:
        await listen_on(Address(*taken.getsockname()))
    assert exit_code(raised.value) == EXIT_FAILED


async def test_localhost_works_where_one_of_its_addresses_is_switched_off(monkeypatch: pytest.MonkeyPatch) -> None:
    bound = tcp._bound_socket

    def without_v6(host: str, port: int) -> socket.socket:
        if host == "::1":
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
        return bound(host, port)

    class Names(trio.abc.HostnameResolver):
        async def getaddrinfo(self, *_: Any) -> Any:
            stream = (socket.SOCK_STREAM, socket.IPPROTO_TCP, "")
            return [
                (socket.AF_INET6, *stream, ("::1", 0, 0, 0)),
                (socket.AF_INET, *stream, ("127.0.0.1", 0)),
            ]

        async def getnameinfo(self, *_: Any) -> Any:
            raise NotImplementedError

    monkeypatch.setattr(tcp, "_bound_socket", without_v6)
    trio.socket.set_custom_hostname_resolver(Names())
    (listener,) = await listen_on(Address("localhost", 0))
    assert listener.socket.getsockname()[0] == "127.0.0.1"
    await listener.aclose()


async def test_an_address_that_the_machine_gets_late_is_waited_for(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    bound = tcp._bound_socket

    def late(host: str, port: int) -> socket.socket:
        if trio.current_time() < 1.5 * tcp.WAIT_S:
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
        return bound(host, port)

    monkeypatch.setattr(tcp, "_bound_socket", late)
    with pytest.raises(AddressUnavailable, match=r"not an address of this machine.*peer_listen.*`http`") as raised:
        await listen_on(Address("127.0.0.1", 0))
    assert exit_code(raised.value) == EXIT_FAILED, "the service manager starts it again"
    (listener,) = await listen_on(Address("127.0.0.1", 0))
    await listener.aclose()


async def test_a_reserved_address_takes_neither_connections_nor_other_servers() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = Address(*free.getsockname())
    async with reserve(address, Log("CA", out=io.StringIO())) as listen:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            other.bind(address)
            other.listen()
        (listener,) = listen()
        socket.create_connection(address).close()
        await listener.aclose()


async def test_a_star_stands_for_every_address_of_both_families() -> None:
    text = 'cluster = "shop"\n[[replica]]\nname = "CA"\npeer = "ca:1"\nclient = "ca:2"\nclient_listen = "*:0"\n'
    address = Config.parse(text).replicas[0].client_listen
    assert address is not None
    assert sorted(await tcp.look_up(address, socket.AI_PASSIVE)) == ["0.0.0.0", "::"]
    with pytest.raises(ConfigError, match="is not a host"):
        Config.parse(text.replace("ca:2", "*:2"))


async def test_a_replica_listens_where_it_is_told_to() -> None:
    config = Config.parse("""
        cluster = "shop"
        [[replica]]
        name = "CA"
        peer = "ca.example.org:7400"
        peer_listen = "127.0.0.2:0"
        client = "ca.example.org:6379"
        client_listen = "127.0.0.3:0"
    """)
    (listener,) = await TcpNetwork(config, 0).listen()
    assert listener.socket.getsockname()[0] == "127.0.0.2"
    await listener.aclose()
    shown = config.replicas[0].addresses()
    assert shown == ("peers ca.example.org:7400 through 127.0.0.2:0, clients ca.example.org:6379 through 127.0.0.3:0")


async def test_one_address_cannot_be_listened_on_twice() -> None:
    with pytest.raises(ConfigError, match=r"cluster.toml:7: .*client_listen.* another address than the one for peers"):
        Config.parse("""cluster = "shop"
[[replica]]
name = "CA"
peer = "10.0.0.1:7400"
peer_listen = "0.0.0.0:7400"
client = "10.0.0.1:6379"
client_listen = "0.0.0.0:7400"
""")


async def test_a_name_that_does_not_resolve_yet_is_waited_for(autojump_clock: trio.testing.MockClock) -> None:
    class Names(trio.abc.HostnameResolver):
        async def getaddrinfo(self, host: Any, *_: Any) -> Any:
            if host != b"ca.test" or trio.current_time() < 60:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", ("127.0.0.1", 0))]

        async def getnameinfo(self, *_: Any) -> Any:
            raise NotImplementedError

    trio.socket.set_custom_hostname_resolver(Names())
    said = io.StringIO()
    (listener,) = await listen_on(Address("ca.test", 0), Log("CA", out=said))
    await listener.aclose()
    assert said.getvalue().count("address_unknown") == 1
    with pytest.raises(AddressUnavailable, match=r"typo.test:0.*Check the name"):
        await listen_on(Address("typo.test", 0))


async def test_waiting_clients_are_accepted_together_up_to_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "ACCEPTS_MAX", 3)
    (listener,) = await listen_on(Address("127.0.0.1", 0))
    with ExitStack() as clients:
        for number in range(5):
            clients.enter_context(socket.create_connection(listener.socket.getsockname())).sendall(bytes([number]))
        async with Eager(listener, room=lambda: 10_000) as port:
            for number in range(5):
                with trio.testing.assert_no_checkpoints() if number % 3 else trio.testing.assert_checkpoints():
                    stream = await port.accept()
                async with stream:
                    assert await stream.receive_some() == bytes([number])


async def test_a_port_that_is_nearly_full_accepts_one_client_at_a_time() -> None:
    (listener,) = await listen_on(Address("127.0.0.1", 0))
    with ExitStack() as clients:
        for _ in range(3):
            clients.enter_context(socket.create_connection(listener.socket.getsockname()))
        async with Eager(listener, room=lambda: tcp.ACCEPTS_MAX) as port:
            for _ in range(3):
                with trio.testing.assert_checkpoints():
                    stream = await port.accept()
                await stream.aclose()
