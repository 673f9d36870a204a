"""The closed-loop load: what it sends, how it counts, and how it leaves a server that talks nonsense."""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import repeat
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio

from epaxos.bench.harness.cluster import connected_socket
from epaxos.bench.load import closed_loop, native
from epaxos.bench.load.closed_loop import HOT_KEY, ClosedLoad, RedisSpeech, keys, run
from epaxos.bench.load.grpc_put import EtcdSpeech
from tests.conftest import WITHIN_S

SMALL = ClosedLoad(clients=2, window=3, seconds=0.1, warmup_s=0.0)


@contextmanager
def server(answer: Callable[[bytes], bytes]) -> Iterator[int]:
    """Answers whatever two connections send, until they end.

    For the load a millisecond passes with each answer, so that it gets as many on a slow machine.
    """
    answers: list[bytes] = []
    clock = SimpleNamespace(perf_counter_ns=lambda: 1_000_000 * len(answers), thread_time=time.thread_time)

    def serve(connection: socket.socket) -> None:
        with connection, suppress(OSError):  # the load leaves without its last replies
            while data := connection.recv(1 << 16):
                answers.append(reply := answer(data))
                connection.sendall(reply)

    def accept() -> None:
        for _ in range(SMALL.clients):
            threads.append(threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True))
            threads[-1].start()

    threads = [threading.Thread(target=accept, daemon=True)]
    with socket.create_server(("127.0.0.1", 0)) as listener, patch.object(closed_loop, "time", clock):
        listener.settimeout(WITHIN_S)
        threads[0].start()
        yield listener.getsockname()[1]
        for thread in threads:
            thread.join(WITHIN_S)


def test_every_client_keeps_its_window_in_flight() -> None:
    with server(lambda data: b"+OK\r\n" * data.count(b"SET")) as port:
        closed = run([partial(connected_socket, "127.0.0.1", port)], SMALL)
    assert closed.errors == {}
    assert closed.all_answered == len(closed.took_us) > 0 and closed.load_us is not None


def test_refused_commands_are_counted_apart() -> None:
    with server(lambda data: b"+OK\r\n-BUSY wait\r\n+OK\r\n" * (data.count(b"SET") // 3)) as port:
        closed = run([partial(connected_socket, "127.0.0.1", port)], SMALL)
    assert set(closed.errors) == {"-BUSY wait"}
    assert closed.all_answered == 2 * closed.errors["-BUSY wait"]


@pytest.mark.parametrize("nonsense", [b"+OK\r\n" * 100, b"x" * 5_000])
def test_a_server_that_talks_nonsense_is_left(nonsense: bytes) -> None:
    with server(lambda data: nonsense) as port:
        closed = run([partial(connected_socket, "127.0.0.1", port)], SMALL)
    assert sum(closed.errors.values()) == SMALL.clients and all("connection lost" in text for text in closed.errors)


def test_clients_write_keys_of_their_own_and_a_share_on_the_hot_one() -> None:
    load = ClosedLoad(clients=15, window=200, seconds=1, warmup_s=0, hot_share=0.02)
    first, second = keys(0, load), keys(1, load)
    assert set(first) & set(second) == {HOT_KEY}
    assert 0.01 < first.count(HOT_KEY) / len(first) < 0.03
    assert {len(key) for key in first} == {len(HOT_KEY)}


def test_replies_may_come_in_any_pieces() -> None:
    speech, heard = RedisSpeech(0, SMALL), [0, 0]
    for byte in b"+OK\r\n-ERR no\r\n+OK\r\n":
        applied, errors, _ = speech.on_data(bytes((byte,)))
        heard = [heard[0] + applied, heard[1] + len(errors)]
    assert heard == [2, 1]


def frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    return len(body).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + body


def test_a_put_of_etcd_that_has_no_message_was_refused() -> None:
    speech = EtcdSpeech(0, SMALL)
    assert speech.ask(2).startswith(b"PRI * HTTP/2.0") and not speech.ask(1).startswith(b"PRI")
    done = frame(1, 4, 1) + frame(0, 0, 1, b"\0\0\0\0\0") + frame(1, 5, 1)
    refused = frame(1, 5, 3)
    pinged = frame(6, 0, 0, b"12345678")
    heard = [speech.on_data(bytes((byte,))) for byte in done + refused + pinged]
    assert sum(applied for applied, _, _ in heard) == 1
    assert [errors for _, errors, _ in heard if errors] == [["etcd refused a request"]]
    assert b"".join(back for _, _, back in heard) == frame(6, 1, 0, b"12345678")


def test_etcd_is_given_no_more_than_its_flow_control_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{EtcdSpeech.__module__}.random_values", lambda size: repeat(b"v" * size))
    speech = EtcdSpeech(0, ClosedLoad(clients=1, value_bytes=100_000, seconds=1, warmup_s=0))
    first, more = speech.ask(1), (1 << 16).to_bytes(4, "big")
    assert 65_000 < first.count(b"v") < 1 << 16
    assert speech.on_data(frame(8, 0, 0, more))[2] == b""
    assert (first + speech.on_data(frame(8, 0, 1, more))[2]).count(b"v") >= 100_000
    with pytest.raises(ValueError, match="not HTTP/2"):
        EtcdSpeech(0, SMALL).on_data(b"HTTP/1.1 400 Bad Request\r\n\r\n")


def test_only_the_time_after_the_warm_up_is_counted() -> None:
    with server(lambda data: b"+OK\r\n" * data.count(b"SET")) as port:
        closed = run([partial(connected_socket, "127.0.0.1", port)], replace(SMALL, warmup_s=0.1))
    assert closed.seconds == pytest.approx(0.1, abs=0.003)
    assert len(closed.took_us) == pytest.approx(closed.all_answered / 2, rel=0.1)


def test_shared_keys_are_as_many_as_asked_for() -> None:
    load = ClosedLoad(clients=2, seconds=1, warmup_s=0, shared_keys=3)
    assert {*keys(0, load)} == {*keys(1, load)} == {b"key:%013d" % at for at in range(3)}


@pytest.mark.trio
async def test_native_clients_are_spread_over_the_replicas_and_timed(autojump_clock, monkeypatch) -> None:
    @asynccontextmanager
    async def client(path, name):
        async def write(key, value):
            await trio.sleep({"near": 0.125, "far": 0.25}[name])

        yield SimpleNamespace(set=write)

    monkeypatch.setattr(native, "Client", client)
    monkeypatch.setattr(native, "time", SimpleNamespace(perf_counter=trio.current_time, thread_time=time.thread_time))
    closed = await native.run_native([("", "near"), ("", "far")], ClosedLoad(clients=3, seconds=1, warmup_s=0.5))
    assert sorted(closed.took_us) == [125_000] * 16 + [250_000] * 4
    assert (closed.per_s, closed.all_answered) == (20, 30)
