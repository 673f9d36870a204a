"""The table of SECURITY.md: what each port gives a caller who lacks the file of `config new`."""

from __future__ import annotations

import http.client
import logging
import os
import re
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import pytest
import trio

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.cli import config_new
from epaxos.client.link import encode
from epaxos.config import Address, Config
from epaxos.kv.machine import Kv
from epaxos.kv.server.gateway import serve_clients
from epaxos.net.tcp import listen_on
from epaxos.runtime.bridge import Bridge
from epaxos.security.peer_key import derived
from tests.conftest import WITHIN_S

pytestmark = pytest.mark.e2e

ROOT: Final = Path(__file__).parents[2]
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
        context = derived.__wrapped__(key, config.cluster, "XX").calling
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
