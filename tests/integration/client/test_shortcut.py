"""Reads that `SyncClient` and `AsyncioClient` send from the caller's thread: when they may, and when they go wrong."""

import asyncio
import json
import math
import os
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import hiredis
import pytest

import epaxos
from epaxos.client import shortcut
from tests.conftest import WITHIN_S

MAIN, SHORTCUT = 0, 1
"""The connections, in the order in which a client opens them."""


class Server(socketserver.ThreadingTCPServer):
    """A replica with one value. `before` may hold up a command, and returns a reply in place of the usual one."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Connection)
        self.value = b"old"
        self.clients = b"1"
        self.before: Callable[[int, list[bytes]], bytes | None] = lambda connection, words: None
        self.ended: list[threading.Event] = []
        self.gets: list[int] = []
        """The connection of each GET."""

    def answer(self, connection: int, words: list[bytes]) -> bytes:
        self.gets += [connection] * (words[0] == b"GET")
        if (reply := self.before(connection, words)) is not None:
            return reply
        if b"SET" in words:
            self.value = words[-1]
            return b"+OK\r\n"
        member = {"name": "A", "disk": "d", "role": "voter", "client": ""}
        members = {"cluster": "one", "cluster_id": "", "epoch": 0, "seen_by": "d", "not_serving_reason": ""}
        text = {
            b"GET": self.value,
            b"INFO": b"connected_clients:%b maxclients:100" % self.clients,
        }.get(words[0], json.dumps(members | {"members": [member]}).encode() if b"MEMBERS" in words else b"1")
        return b"$%d\r\n%b\r\n" % (len(text), text)


class Connection(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        number, reader = len(self.server.ended), hiredis.Reader()
        self.server.ended.append(ended := threading.Event())
        with suppress(OSError):
            while data := self.request.recv(1 << 16):
                reader.feed(data)
                for words in iter(reader.gets, False):
                    if not (reply := self.server.answer(number, words)):
                        return
                    self.request.sendall(reply)
        ended.set()


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Server]:
    monkeypatch.setattr(shortcut, "QUICK_S", math.inf)
    monkeypatch.setattr(shortcut, "WAIT_S", WITHIN_S)
    monkeypatch.setattr("epaxos.client.route.SUSPECT_S", WITHIN_S)  # a probe would be a further connection
    monkeypatch.chdir(tmp_path)
    with Server() as server:
        replica = f'name = "A"\npeer = "127.0.0.1:1"\nclient = "127.0.0.1:{server.server_address[1]}"'
        Path("cluster.toml").write_text(f'cluster = "one"\n[[replica]]\n{replica}\n')
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def warm(server: Server, get: Callable[[str], object]) -> None:
    """Read until the reads take the shortcut."""
    for _ in range(10_000):
        assert get("k") == b"old"
        if server.gets[-1] == SHORTCUT:
            server.gets.clear()
            return
    pytest.fail("no read took the shortcut")


Awaiting = tuple[asyncio.Runner, epaxos.AsyncioClient]


@pytest.fixture
def awaiting(server: Server) -> Iterator[Awaiting]:
    """A loop, and a client whose reads take the shortcut."""
    with asyncio.Runner() as runner:
        kv = runner.run(epaxos.AsyncioClient("cluster.toml").__aenter__())
        try:
            warm(server, lambda key: runner.run(kv.get(key)))
            yield runner, kv
        finally:
            runner.run(kv.__aexit__(None, None, None))


@pytest.fixture(params=["threads", "asyncio"])
def get(request: pytest.FixtureRequest, server: Server) -> Iterator[Callable[[str], object]]:
    """`get` of a client whose reads take the shortcut."""
    if request.param == "threads":
        with epaxos.SyncClient("cluster.toml") as kv:
            warm(server, kv.get)
            yield kv.get
    else:
        runner, client = request.getfixturevalue("awaiting")
        yield lambda key: runner.run(client.get(key))


def test_a_reply_of_many_packets_arrives_whole(server: Server, get: Callable[[str], object]) -> None:
    server.value = os.urandom(500_000)
    assert get("k") == get("k") == server.value
    assert server.gets == [SHORTCUT, SHORTCUT]


@pytest.mark.parametrize("reply", [b"-NOQUORUM no\r\n", b"", b"nonsense\r\n", b"$3\r\nha"], ids=repr)
def test_a_read_without_a_plain_reply_goes_the_usual_way(
    server: Server, get: Callable[[str], object], reply: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shortcut, "WAIT_S", 0.05)
    asked = threading.Event()
    server.before = lambda connection, words: (asked.set() or reply) if connection == SHORTCUT else None
    assert get("k") == get("k") == b"old"
    assert asked.wait(WITHIN_S) and sorted(server.gets) == [MAIN, MAIN, SHORTCUT]


def test_a_long_command_goes_the_usual_way(server: Server, get: Callable[[str], object]) -> None:
    assert get("k") == get("k" * 5_000) == b"old"
    assert server.gets == [SHORTCUT, MAIN]


def test_an_error_reaches_the_caller(server: Server, get: Callable[[str], object]) -> None:
    server.before = lambda connection, words: b"-WRONGTYPE a list\r\n" if words[0] == b"GET" else None
    with pytest.raises(epaxos.ResponseError, match="WRONGTYPE"):
        get("k")


def test_a_later_write_does_not_pass_a_read(server: Server, awaiting: Awaiting) -> None:
    runner, kv = awaiting
    written = threading.Event()

    def before(connection: int, words: list[bytes]) -> bytes | None:
        if b"SET" in words:
            written.set()
        return b"$3\r\nnew\r\n" if connection == SHORTCUT and written.wait(WITHIN_S) else None

    async def both() -> list[object]:
        return list(await asyncio.gather(kv.get("k"), kv.set("k", "new")))

    server.before = before
    assert runner.run(both()) == [b"old", True]
    assert sorted(server.gets) == [MAIN, SHORTCUT]


def test_a_read_does_not_pass_a_write_that_was_given_up(server: Server, awaiting: Awaiting) -> None:
    runner, kv = awaiting
    arrived, free = threading.Event(), threading.Event()

    def before(connection: int, words: list[bytes]) -> None:
        if b"SET" in words:
            arrived.set()
            free.wait(WITHIN_S)

    async def give_up_and_read() -> object:
        write = asyncio.create_task(kv.set("k", "new"))
        await asyncio.to_thread(arrived.wait, WITHIN_S)
        write.cancel()
        await asyncio.wait([write])
        read = asyncio.create_task(kv.get("k"))
        await asyncio.sleep(0)
        free.set()
        return await read

    server.before = before
    assert runner.run(give_up_and_read()) == b"new"
    assert runner.run(kv.get("k")) == b"new"
    assert server.gets == [MAIN, SHORTCUT]


def test_the_reply_to_a_cancelled_read_answers_no_other(server: Server, awaiting: Awaiting) -> None:
    runner, kv = awaiting

    async def cancel() -> None:
        read = asyncio.create_task(kv.get("k"))
        await asyncio.sleep(0)
        read.cancel()
        await asyncio.wait([read])

    server.before = lambda connection, words: b"$4\r\nlate\r\n" if connection == SHORTCUT else None
    runner.run(cancel())
    assert runner.run(kv.get("other")) == b"old"
    assert server.ended[SHORTCUT].wait(WITHIN_S)


def test_the_shortcut_ends_with_its_client_and_serves_no_forked_child(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    with epaxos.SyncClient("cluster.toml") as kv:
        warm(server, kv.get)
        with monkeypatch.context() as child, pytest.raises(epaxos.Rejected, match="forked"):
            child.setattr(shortcut.Shortcut, "is_forked", True)
            kv.get("k")
    assert server.ended[SHORTCUT].wait(WITHIN_S)
    with pytest.raises(epaxos.Rejected, match="outside"):
        kv.get("k")


@pytest.mark.parametrize("case", ["no retries", "slow reads", "a full port", "a scan"])
def test_no_shortcut_is_opened(server: Server, case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shortcut, "QUICK_S", 0 if case == "slow reads" else math.inf)
    server.clients = b"90" if case == "a full port" else b"1"
    with epaxos.SyncClient("cluster.toml", retry_ms=0 if case == "no retries" else 30_000) as kv:
        for _ in range(5 * shortcut.OPEN_AFTER):
            kv.execute("KEYS" if case == "a scan" else "GET", "k")
    assert len(server.ended) == 1
