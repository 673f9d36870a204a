"""The tables of SECURITY.md: what the file of `config new` leaves to a caller without it, and to a listener."""

import asyncio
import http.client
import logging
import os
import re
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import pytest
import redis
import trio

import epaxos
from epaxos.bench.harness.live import LiveReplica
from epaxos.bench.harness.ports import free_ports
from epaxos.cli import config_new
from epaxos.client.link import encode
from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import serve_clients
from epaxos.net.tcp import listen_on
from epaxos.node.config import Address, Config, ReplicaConfig
from epaxos.node.security.peer_key import derived
from epaxos.runtime.bridge import Bridge
from tests.conftest import WITHIN_S

pytestmark = pytest.mark.e2e

ROOT: Final = Path(__file__).parents[2]
DATA: Final = "salary of employee 7"
COMMANDS: Final = (
    *("PING", "GET card", "SET card 1", "KEYS *", "FLUSHALL", "INFO", "HELLO 3", "SUBSCRIBE news", "CLIENT LIST"),
    *(
        "EVAL return 0",
        "SLOWLOG GET",
        "SENTINEL MASTERS",
        "INVOKE call",
        "EPAXOS SESSION OPEN",
        "EPAXOS STALE GET card",
    ),
    *("EPAXOS STATUS", "EPAXOS MEMBERS", "EPAXOS METRICS", "EPAXOS BACKUP BEGIN", "EPAXOS FINISHUPGRADE"),
)


class Tally(epaxos.Replicated):
    def __init__(self) -> None:
        self.count = 0

    @epaxos.writes
    def add(self, name: str) -> None:
        self.count += 1

    @epaxos.reads
    def total(self) -> int:
        return self.count


@contextmanager
def command(*words: str) -> Iterator[None]:
    line = [sys.executable, "-m", "epaxos", *words, "CA", "--data", "CA"]
    with subprocess.Popen(line, env=os.environ | {"PYTHONPATH": str(ROOT / "examples")}, stderr=subprocess.PIPE) as run:
        try:
            assert any(b'"serving"' in event for event in run.stderr)
            yield
        finally:
            run.kill()


def embedded(opening: Callable[..., AbstractContextManager[object]], **options: bool) -> AbstractContextManager[object]:
    return opening("cluster.toml", "CA", data="CA", log=logging.getLogger("CA"), **options)


@contextmanager
def store_in_a_program() -> Iterator[None]:
    @asynccontextmanager
    async def serving():
        async with embedded(partial(epaxos.open_replica, machine=Kv)) as replica, trio.open_nursery() as nursery:
            listeners = await listen_on(replica.config.replica("CA").client)
            nursery.start_soon(partial(serve_clients, replica, listeners, limits=replica.config.limits))
            yield
            nursery.cancel_scope.cancel()

    bridge = Bridge("replica", serving)
    bridge.start()
    try:
        bridge.opened.result(WITHIN_S)
        yield
    finally:
        bridge.end()
        bridge.join(WITHIN_S)


_OBJECT: Final = partial(epaxos.replicate, Tally)
_SQLITE: Final = partial(epaxos.open_replica, machine=partial(epaxos.SqliteMachine, "sqlite.db"))
WAYS: Final = {
    "`epaxos replica`": partial(command, "replica"),
    "`epaxos run`, an object": partial(command, "run", "desk:Desk"),
    "`epaxos run`, SQLite": partial(command, "run", "epaxos:SqliteMachine"),
    "`open_replica`": partial(embedded, epaxos.open_replica),
    "`open_replica(admin=True)`": partial(embedded, epaxos.open_replica, admin=True),
    "`open_replica(clients=True)`": partial(embedded, _SQLITE, clients=True),
    "`replicate`": partial(embedded, _OBJECT),
    "`replicate(clients=True)`": partial(embedded, _OBJECT, clients=True),
    "`serve_clients`": store_in_a_program,
}


def configure() -> Config:
    """Write the file that `config new` writes for a host, but with the loopback in the place of that host."""
    peers, clients, pages = free_ports(3)
    text = config_new.text(["CA=ca.test"], cluster="shop", peers=peers, clients=clients, http=pages)
    Path("cluster.toml").write_text(text.replace("ca.test", "127.0.0.1"))
    return Config.load("cluster.toml")


def first_bytes(address: Address, sent: bytes, context: ssl.SSLContext | None = None) -> bytes:
    """Return the first answer on a new connection, or nothing if the other end closes it."""
    plain = socket.create_connection(address, WITHIN_S)
    with plain, context.wrap_socket(plain) if context else plain as connection, suppress(ConnectionError, ssl.SSLError):
        connection.sendall(sent)
        return connection.recv(4096)
    return b""


def at_the_peer_port(config: Config) -> str:
    def with_key(key: bytes) -> ssl.SSLContext:
        context = derived.__wrapped__((key,), config.cluster, "XX").calling
        context.verify_mode = ssl.CERT_NONE
        return context

    address, anonymous = config.replica("CA").peer, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    assert first_bytes(address, b"", with_key(config.peer_key.value)).startswith(b"EPaxos"), "the key gets a hello"
    answers = [first_bytes(address, b"EPaxos\r\n")]
    answers += [first_bytes(address, b"", context) for context in (anonymous, with_key(b"another key" * 3))]
    return "a hello" if any(answers) else "a certificate, then a refusal"


def at_the_client_port(config: Config) -> str:
    address = config.replica("CA").client
    try:
        replies = [first_bytes(address, encode(each.split())).decode() for each in COMMANDS]
    except ConnectionRefusedError:
        return "no port"
    assert first_bytes(address, encode(("AUTH", config.password))) == b"+OK\r\n"
    assert first_bytes(address, encode(("AUTH", config.peer_key.value))).startswith(b"-WRONGPASS")
    kinds = {re.sub(r"(?s)-(NOAUTH|ERR unknown \w+) .*", r"`\1`", each) for each in replies}
    return " or ".join(sorted(kinds, reverse=True))


def at_the_http_port(config: Config) -> str:
    found = []
    for page in ("/livez", "/readyz", "/status", "/metrics", "/", "/cluster.toml"):
        with closing(http.client.HTTPConnection(*config.replica("CA").http, timeout=WITHIN_S)) as connection:
            connection.request("GET", page)
            with connection.getresponse() as response:
                text = response.read()
                assert config.password not in text and config.peer_key.value not in text
                found += [page] * (response.status != http.client.NOT_FOUND)
    return "probes, status, metrics" if found == ["/livez", "/readyz", "/status", "/metrics"] else " ".join(found)


def test_security_md_has_the_table_of_what_strangers_get(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    table = "| served by | peer port | client port | HTTP port |\n|---|---|---|---|\n"
    for number, (way, serving) in enumerate(WAYS.items()):
        (folder := tmp_path / str(number)).mkdir()
        monkeypatch.chdir(folder)
        config = configure()
        with serving():
            cells = [way, at_the_peer_port(config), at_the_client_port(config), at_the_http_port(config)]
        table += f"| {' | '.join(cells)} |\n"
    assert f"\n{table}\n" in (ROOT / "SECURITY.md").read_text(encoding="utf-8"), f"paste this into it:\n{table}"


@contextmanager
def listening_in(address: Address) -> Iterator[tuple[Address, bytearray]]:
    """Yield the address of a relay to `address`, and the bytes that have crossed it."""
    seen = bytearray()

    def copy(source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                seen.extend(data)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def relay(caller: socket.socket) -> None:
        with caller, suppress(OSError), socket.create_connection(address, WITHIN_S) as called:
            (back := threading.Thread(target=copy, args=(called, caller), daemon=True)).start()
            copy(caller, called)
            back.join(WITHIN_S)

    def accept() -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=relay, args=(port.accept()[0],), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as port:
        threading.Thread(target=accept, daemon=True).start()
        try:
            yield Address(*port.getsockname()), seen
        finally:
            port.shutdown(socket.SHUT_RDWR)


def by_command(line: str, config: Config) -> None:
    words = [*line.split(), "--set", f"replica.CA.client={config.replica('CA').client}"]
    subprocess.run([sys.executable, "-m", "epaxos", *words], capture_output=True, check=True, timeout=WITHIN_S)


def by_client(config: Config) -> None:
    async def awaited(kind: Callable[[Config], epaxos.Client]) -> None:
        async with kind(config) as kv:
            await kv.set("card", DATA)

    trio.run(awaited, epaxos.Client)
    asyncio.run(awaited(epaxos.AsyncioClient))
    with epaxos.SyncClient(config) as kv:
        assert {kv.get("card") for _ in range(100)} == {DATA.encode()}  # so many reads open a second connection


def as_another_host(config: Config) -> Address:
    """Return the client address in a spelling that a client does not take for the loopback."""
    return Address("127.1", config.replica("CA").client.port)


def by_endpoint(config: Config) -> None:
    with epaxos.SyncClient(str(as_another_host(config)), password=config.password) as kv:
        assert {kv.get("card") for _ in range(100)} == {DATA.encode()}


def by_benchmark(config: Config) -> None:
    with LiveReplica(replace(config.only("CA", as_another_host(config)), peer_key=None), "CA").connect() as connection:
        connection.sendall(encode(("GET", "card")))
        assert DATA.encode() in connection.recv(1_000)


def by_redis(config: Config) -> None:
    with redis.Redis(*config.replica("CA").client, password=config.password) as kv:
        kv.get("card")


def by_worker(config: Config) -> None:
    with epaxos.connect(Tally, config) as tally:
        tally.add(DATA)
        assert next(epaxos.follow(tally, after="")).arguments == {"name": DATA}


def by_peer(config: Config) -> None:
    peer, client = (Address("127.0.0.1", port) for port in free_ports(2))
    learner = ReplicaConfig(name="SG", peer=peer, client=client, read_replica=True)
    config = replace(config, replicas=(*config.replicas, learner))
    with epaxos.open_replica(config, "SG", Kv, data="SG", log=logging.getLogger("SG")) as replica:
        assert any(DATA.encode() in entry.payload for entry in replica.log())


def on_the_wire(program: Callable[[Config], None], port: str, config: Config) -> str:
    with listening_in(getattr(config.replica("CA"), port)) as (address, seen):
        program(replace(config, replicas=(replace(config.replica("CA"), **{port: address}),)))
    secrets = {"the password": config.password, "`peer_key`": config.peer_key.value, "the data": DATA.encode()}
    clear = " and ".join(name for name, secret in secrets.items() if secret in seen)
    return clear or ("TLS" if seen.startswith(b"\x16\x03") else "no TLS")


def test_security_md_has_the_table_of_what_a_listener_sees(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    table = "| program | port | a listener sees |\n|---|---|---|\n"
    of_the_store = {
        "`Client`, `SyncClient`, `AsyncioClient`": (by_client, "client"),
        "`epaxos get`": (partial(by_command, "get card"), "client"),
        "`epaxos status`": (partial(by_command, "status"), "client"),
        "`epaxos backup`": (partial(by_command, "backup shop.backup"), "client"),
        "another replica": (by_peer, "peer"),
        "a native client with only a password": (by_endpoint, "client"),
        "`epaxos bench site` with only a password": (by_benchmark, "client"),
        "a Redis client": (by_redis, "client"),
    }
    servers = {WAYS["`replicate(clients=True)`"]: {"`connect`, with `follow`": (by_worker, "client")}}
    servers[WAYS["`epaxos replica`"]] = of_the_store
    for number, (serving, programs) in enumerate(servers.items()):
        (folder := tmp_path / str(number)).mkdir()
        monkeypatch.chdir(folder)
        config = configure()
        with serving():
            for name, (program, port) in programs.items():
                table += f"| {name} | {port} | {on_the_wire(program, port, config)} |\n"
    assert f"\n{table}\n" in (ROOT / "SECURITY.md").read_text(encoding="utf-8"), f"paste this into it:\n{table}"


def test_redirected_output_with_secrets_or_data_is_private(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def mode_after(line: str, name: str) -> int:
        with (path := Path(name)).open("w") as file:
            path.chmod(0o644)
            subprocess.run([sys.executable, "-m", "epaxos", *line.split()], stdout=file, check=True, timeout=WITHIN_S)
        return path.stat().st_mode & 0o777

    monkeypatch.chdir(tmp_path)
    config = configure()
    with command("replica"):
        assert mode_after(f"status --wait {WITHIN_S}", "status.txt") == 0o644
        assert mode_after("members --toml", "members.toml") == mode_after("backup -", "shop.backup") == 0o600
    assert mode_after("restore shop.backup --data new", "restored.toml") == 0o600
    assert mode_after("export shop.backup", "shop.resp") == 0o600
    assert Config.load("members.toml").peer_key == Config.load("restored.toml").peer_key == config.peer_key
