"""`follow`, `snapshot` and `caught_up` with the handle of `connect`, over real sockets."""

import asyncio
import socket
from contextlib import ExitStack
from datetime import datetime
from itertools import islice

import pytest
import trio

import epaxos
from epaxos.client.link import encode
from epaxos.node.config import Address
from epaxos.node.embedding.consumer_port import SNAPSHOTS_MAX
from epaxos.testing.fixtures import serve_object as serve_object
from tests.conftest import WITHIN_S


class Diary(epaxos.Replicated):
    def __init__(self) -> None:
        self.lines: list[str] = []

    @epaxos.writes
    def note(self, line: str) -> datetime:
        if not line:
            raise KeyError("no line")
        self.lines.append(line)
        return epaxos.now()

    @epaxos.reads
    def count(self) -> int:
        return len(self.lines)


def test_follow_gives_calls_under_with(serve_object):
    with epaxos.connect(Diary, serve_object(Diary)) as diary:
        diary.note("before")
        calls = epaxos.follow(diary)
        time = diary.note("one")
        with pytest.raises(KeyError):
            diary.note("")
        one, failed = islice(calls, 2)
        assert (one.method, one.arguments, one.result, one.time) == ("note", {"line": "one"}, time, time)
        assert isinstance(failed.error, KeyError) and failed.site == "test"
        assert next(epaxos.follow(diary, after=one.position)).id == failed.id
        assert next(epaxos.follow(diary, after="")).arguments == {"line": "before"}
        diary.count()
        epaxos.caught_up(diary, lambda: failed.position)
        with pytest.raises(TimeoutError, match="has not caught up"):
            epaxos.caught_up(diary, lambda: one.position, timeout_s=0.1)
    assert list(calls) == []


@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main())], ids=["trio", "asyncio"])
def test_follow_from_now_on_has_the_next_write_of_an_awaited_handle(serve_object, run):
    async def main():
        async def saved():
            return call.position

        async with epaxos.connect(Diary, serve_object(Diary)) as diary:
            for line in map(str, range(5)):
                calls = epaxos.follow(diary)
                await diary.note(line)
                call = await anext(calls)
                assert call.arguments == {"line": line}
                await epaxos.caught_up(diary, saved)

    run(main)


def test_follow_raises_if_no_replica_answers():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = str(Address(*silent.getsockname()))
    with epaxos.connect(Diary, address, timeout_s=0.1) as diary, pytest.raises(epaxos.Rejected, match="no replica"):
        next(epaxos.follow(diary, after=""))


def test_a_worker_gets_closed_only_after_its_block():
    with socket.create_server(("127.0.0.1", 0)) as gone:
        address = str(Address(*gone.getsockname()))
    with epaxos.connect(Diary, address, timeout_s=0.1) as diary, pytest.raises(epaxos.Rejected) as outage:
        diary.count()
    with pytest.raises(epaxos.Rejected) as ended:
        diary.count()
    assert outage.value.reason in ("no_quorum", "deadline") and ended.value.reason == "closed"


def test_snapshot_and_the_calls_after_it_give_the_state(serve_object):
    with epaxos.connect(Diary, serve_object(Diary)) as diary:
        lines = [str(number) * 200_000 for number in range(10)]
        for line in lines:
            diary.note(line)
        snapshot = epaxos.replica_of(diary).snapshot(fresh=True)
        diary.note("later")
        assert epaxos.state_of(Diary, snapshot.chunks).lines == lines
        assert next(epaxos.follow(diary, after=snapshot.position)).arguments == {"line": "later"}


def test_a_replica_holds_few_snapshots_for_slow_consumers(serve_object):
    def opened() -> bytes:
        connection = held.enter_context(socket.create_connection(Address.parse(address), WITHIN_S))
        connection.sendall(encode(("LOG", "SNAPSHOT", 1)))
        return connection.recv(1_000)

    with epaxos.connect(Diary, address := serve_object(Diary)) as diary:
        diary.note("one")
        with ExitStack() as held:
            assert [opened()[:1] for _ in range(SNAPSHOTS_MAX)] == [b"$"] * SNAPSHOTS_MAX
            assert opened().startswith(b"-REJECTED busy")
        assert epaxos.replica_of(diary).snapshot().checkpoint
