"""Ports that strangers could use: the refused start, and the steps that close one."""

import io
import re
import signal
import textwrap
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import pytest
import trio

from epaxos import Client, Config, ConfigError, open_replica
from epaxos.client.link import encode
from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import serve_clients
from epaxos.net.tcp import listen_on
from epaxos.node.config import Address
from epaxos.node.observe.logger import Log
from tests.conftest import WITHIN_S, ClusterText
from tests.search.operations.hosts import Host
from tests.search.operations.world import FILE, World
from tests.support.world import events, in_a_world, result, told

PAGE: Final = (Path(__file__).parents[3] / "docs" / "how-to" / "use-tls.md").read_text(encoding="utf-8")
STEPS: Final = PAGE.partition("## Close a running cluster")[2]
KEY: Final = "0123456789abcdef" * 4
SECRETS, OPTIONAL = (textwrap.dedent(each) for each in re.findall(r"```toml\n(.*?) *```", STEPS, re.DOTALL))
SECRETS = SECRETS.replace("KEY", KEY)
TRUSTED: Final = "trusted_network = true\n"
ALONE: Final = 'cluster = "test"\n[[replica]]\nname = "CA"\npeer = "127.0.0.1:0"\nclient = "127.0.0.2:0"\n'
BOTH_REMEDIES: Final = r"(?s)Close a running cluster.*`trusted_network = true`"

Remote = Callable[..., None]


@pytest.fixture
def remote(monkeypatch: pytest.MonkeyPatch) -> Remote:
    """Let the hosts that begin with a prefix count as beyond the loopback. Tests listen only on the loopback."""
    return lambda prefix="": monkeypatch.setattr(
        "epaxos.node.security.exposure.is_loopback", lambda host: not host.startswith(prefix)
    )


def opening(text: str, data: Path, **options: bool):
    return open_replica(Config.parse(text), "CA", Kv, data=data, log=Log("CA", out=io.StringIO()), **options)


@pytest.mark.parametrize(
    ("prefix", "head", "options", "missing"),
    [
        ("", "", {"admin": True}, "`peer_key` and `password`"),
        ("", "", {"join": True}, "`peer_key`"),
        ("", "", {"read_replica": True}, "`peer_key`"),
        ("", 'password = "word"\n', {"admin": True}, "`peer_key`"),
        ("", f'peer_key = "{KEY}"\n', {"admin": True}, "`password`"),
        ("127.0.0.2", "", {"admin": True}, "`password`"),
    ],
)
def test_new_replica_with_an_open_port_is_refused_and_creates_no_directory(
    remote: Remote, tmp_path: Path, prefix: str, head: str, options: dict[str, bool], missing: str
) -> None:
    remote(prefix)
    refusal = pytest.raises(ConfigError, match=f"random {missing} at the top.*trusted_network")
    with refusal, opening(head + ALONE, tmp_path / "CA", **options):
        pass
    assert not (tmp_path / "CA").exists()


@pytest.mark.parametrize("head", [TRUSTED, SECRETS])
def test_closed_or_trusted_replica_starts_and_is_refused_once_it_is_neither(
    remote: Remote, tmp_path: Path, head: str
) -> None:
    remote()
    with opening(head + ALONE, tmp_path, admin=True) as replica:
        assert (replica.status()["open_ports"], replica.status()["login_off"]) == ("", head == TRUSTED)
    with pytest.raises(ConfigError, match=BOTH_REMEDIES), opening(ALONE, tmp_path):
        pass


@pytest.mark.trio
@pytest.mark.parametrize(
    ("head", "given", "accepted"), [(SECRETS, None, "PASSWORD"), (SECRETS, b"own", "own"), ("", b"own", "own")]
)
async def test_serve_clients_asks_for_its_own_password_or_else_that_of_the_file(
    remote: Remote, tmp_path: Path, head: str, given: bytes | None, accepted: str
) -> None:
    remote("127.0.0.2")
    async with opening(head + ALONE, tmp_path) as replica, trio.open_nursery() as nursery:
        listeners = await listen_on(Address("127.0.0.2", 0))
        nursery.start_soon(partial(serve_clients, replica, listeners, limits=replica.config.limits, password=given))
        async with await trio.open_tcp_stream(*listeners[0].socket.getsockname()) as stream:
            for words, reply in (["GET", "k"], b"-NOAUTH"), (["AUTH", accepted], b"+OK"):
                await stream.send_all(encode(words))
                assert (await stream.receive_some()).startswith(reply)
        assert not replica.status()["open_ports"]
        nursery.cancel_scope.cancel()


@pytest.mark.trio
@pytest.mark.parametrize("voters", [1, 3])
async def test_serve_clients_refuses_and_closes_an_open_listener_of_a_new_cluster(
    remote: Remote, tmp_path: Path, cluster_text: ClusterText, voters: int
) -> None:
    remote("127.0.0.2")
    async with opening(cluster_text(voters), tmp_path) as replica:
        listeners = await listen_on(Address("127.0.0.2", 0))
        with pytest.raises(ConfigError, match=BOTH_REMEDIES), trio.fail_after(WITHIN_S):
            await serve_clients(replica, listeners, limits=replica.config.limits)
        assert listeners[0].socket.fileno() == -1


def write(world: World, host: Host, head: str = "", tail: str = "") -> None:
    for path in FILE, host.file:
        path.write_text(head + world.config(world.hosts, "") + tail)


async def restart_all(world: World, head: str = "", tail: str = "") -> None:
    """Do the manual's rolling restart, with this text around the world's file."""
    for host in world.hosts:
        write(world, host, head, tail)
        await result(world, "health", "--without", host.name, "--wait", 60)
        host.replica.signal.send_nowait(signal.SIGTERM)
        await host.replica.ended.wait()
        world.start(host)
    await result(world, "status", "--wait", 60)


@in_a_world
async def test_the_manual_closes_a_running_cluster_and_changes_its_key_without_a_failed_write(
    world: World, remote: Remote
) -> None:
    async def keep_writing() -> None:
        async with Client(FILE, password="PASSWORD") as client:
            count = 0
            while not is_done:
                count += 1
                with trio.fail_after(2):
                    assert await client.incr("n") == count
                await trio.sleep(0.2)

    async def answer(*words: str) -> bytes:
        async with await trio.open_tcp_stream(*world.hosts[0].client) as stream:
            await stream.send_all(encode(words))
            return await stream.receive_some()

    world.is_calm = True
    await world.found(3)
    remote()
    assert "can read and change all data" in await told(world, 0, "config", "check", FILE)
    await restart_all(world, TRUSTED)
    assert (await result(world, "health", "--wait", 60))["login_off"] == [each.name for each in world.hosts]
    assert await answer("AUTH", "default", "PASSWORD") == b"+OK\r\n"
    is_done = False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_writing)
        await restart_all(world, SECRETS, OPTIONAL)
        assert "whoever reaches the peer port of R1 or R2 or R3" in await told(world, 0, "health", "--wait", 60)
        await restart_all(world, SECRETS)
        assert "whoever reaches" not in await told(world, 0, "health", "--wait", 60)
        assert (await answer("GET", "n")).startswith(b"-NOAUTH")

        changed = SECRETS.replace(KEY, KEY[::-1])
        for head, tail in (SECRETS, OPTIONAL), (changed, OPTIONAL.replace("optional", "off")), (changed, OPTIONAL):
            await restart_all(world, head, tail)
        await restart_all(world, changed)
        is_done = True
    assert not events(world.hosts[0], "login_off")
