"""One loop for all sockets, plain or encrypted: its turns, and when it reads. `test_transports.py` has the bytes."""

import math
import os
import socket
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from functools import partial

import pytest
import trio
import trio.testing

from epaxos.errors import ProtocolError
from epaxos.kv.server.gateway import Gateway
from epaxos.net.endpoint import CLOSED, Endpoint
from epaxos.net.loop import Loop
from tests.conftest import WITHIN_S
from tests.support.gateway import FakeReplica, words
from tests.support.lines import line, reset

pytestmark = pytest.mark.trio


class Echo(Endpoint):
    """Sends back what it receives; `stop` ends it, `bad` breaks its protocol."""

    def __init__(self) -> None:
        self.heard = b""
        self.taken = 0
        self._waiting = b""

    def received(self, data: bytes) -> None:
        self.heard += data
        if data == b"bad":
            raise ProtocolError("this is no echo")
        if data == b"stop":
            self.transport.end("asked to stop")
        self._waiting += data
        self.transport.wake()

    def outgoing(self) -> bytes:
        data, self._waiting = self._waiting, b""
        return data

    def sent(self, size_bytes: int) -> None:
        self.taken += size_bytes


@contextmanager
def eventfd() -> Iterator[int]:
    fd = os.eventfd(0, os.EFD_NONBLOCK)
    try:
        yield fd
    finally:
        os.close(fd)


@asynccontextmanager
async def running(turn: Callable[[], int | None] = lambda: None) -> AsyncIterator[tuple[Loop, trio.Nursery]]:
    with trio.fail_after(WITHIN_S), closing(Loop()) as loop:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(loop.run, turn)
            yield loop, nursery
            nursery.cancel_scope.cancel()


@pytest.fixture(params=["plain", "tls"])
def pair(request, securities):
    """A function that opens both ends of a connection over TCP. It outlives the loop that carries it."""
    return partial(line, securities[request.param])


async def test_bytes_go_both_ways_until_the_other_end_closes(pair):
    async with pair() as (near, far), running() as (loop, nursery):
        why: list[str] = []
        echo = Echo()

        async def carry() -> None:
            why.append(await loop.carry(far, echo, b"first "))
            nursery.cancel_scope.cancel()

        nursery.start_soon(carry)
        await near.send_all(b"second")
        received = b""
        while len(received) < len(b"first second"):
            received += await near.receive_some()
        assert received == b"first second"
        await near.aclose()
        await trio.sleep_forever()
    assert why == [CLOSED]
    assert (echo.heard, echo.taken) == (b"first second", 12)


@pytest.mark.parametrize(("said", "why"), [(b"bad", "this is no echo"), (b"stop", "asked to stop")])
async def test_an_endpoint_may_end_its_connection(pair, said: bytes, why: str):
    async with pair() as (near, far), running() as (loop, _):
        await near.send_all(said)
        assert await loop.carry(far, Echo()) == why


async def test_an_ended_connection_holds_no_unsent_bytes_until_the_collector_runs(pair):
    async with pair() as (_, far), running() as (loop, nursery):
        echo, reply = Echo(), bytes(1 << 25)
        echo.outgoing = [reply].pop
        holders = sys.getrefcount(reply) - 1
        nursery.start_soon(loop.carry, far, echo)
        while not echo.taken:
            await trio.testing.wait_all_tasks_blocked()
        assert sys.getrefcount(reply) > holders
        echo.transport.end()
        await trio.testing.wait_all_tasks_blocked()
        assert sys.getrefcount(reply) == holders


async def test_what_arrives_while_others_are_read_shares_their_turn():
    with closing(Loop()) as loop, eventfd() as first, eventfd() as second, eventfd() as endless:
        read: list[int] = []
        turns: list[list[int]] = []

        def take_first(events: int) -> None:
            read.append(os.eventfd_read(first))
            os.eventfd_write(second, 2)

        with (
            loop.watching(first, take_first),
            loop.watching(second, lambda _: read.append(os.eventfd_read(second))),
            loop.watching(endless, lambda _: None),
        ):
            for each in (first, endless):
                os.eventfd_write(each, 1)
            loop.wait(-math.inf)
            loop.step(lambda: turns.append(read.copy()))
        assert turns == [[1, 2]]


async def test_a_turn_runs_when_woken_and_when_it_asked_to():
    turns = 0
    ran = trio.Event()
    wake_us: list[int] = [1]

    def turn() -> int | None:
        nonlocal turns
        turns += 1
        if turns == 3:
            ran.set()
        return wake_us.pop() if wake_us else None

    async with running(turn) as (loop, _):
        while turns < 2:  # the first asked for a time that has passed
            await trio.lowlevel.checkpoint()
        loop.wake()
        await ran.wait()


async def test_the_next_turn_may_be_due_in_a_month():
    """As long as a session may be idle."""
    near, far = socket.socketpair()
    with near, far, closing(Loop()) as loop:
        far.send(b"now")
        heard: list[bytes] = []
        with loop.watching(near.fileno(), lambda _: heard.append(near.recv(3))):
            loop.wait(trio.current_time() + 30 * 86_400)
            assert loop.step(lambda: None) == math.inf
        assert heard == [b"now"]


async def test_a_loop_that_has_ended_can_still_be_woken():
    async with running() as (loop, _):
        await trio.testing.wait_all_tasks_blocked()
    loop.wake()  # a late reply, or a link that says that it is down: its descriptor may be another's by now


async def test_a_broken_connection_ends_also_while_it_is_held(pair):
    async with pair() as (near, far), running() as (loop, nursery):
        echo = Echo()
        ended = trio.Event()

        async def carry() -> None:
            await loop.carry(far, echo)
            ended.set()

        nursery.start_soon(carry)
        await near.send_all(b"a")
        assert await near.receive_some() == b"a"
        echo.transport.hold()
        reset(near.under)
        await ended.wait()


async def test_a_connection_that_has_ended_wakes_the_loop_no_more(pair) -> None:
    with trio.fail_after(WITHIN_S), closing(Loop()) as loop:
        async with pair() as (near, far), trio.open_nursery() as nursery:
            nursery.start_soon(loop.carry, far, Echo())
            await trio.testing.wait_all_tasks_blocked()
            await near.aclose()
            loop.wait(math.inf)
            loop.step(lambda: None)
            before_s = trio.current_time()
            loop.wait(before_s + 0.05)
            assert trio.current_time() >= before_s + 0.05, "something woke it"


@pytest.mark.parametrize(("step", "order"), [(1, "1c 1a 2c 2b"), (3, "1c 1a 1b")])
async def test_what_is_not_urgent_waits_for_the_rest_and_goes_a_few_at_a_time(
    pair, monkeypatch: pytest.MonkeyPatch, step: int, order: str
) -> None:
    monkeypatch.setattr("epaxos.net.loop.BACKLOG_STEP", step)
    asked: list[str] = []
    turns: list[int] = []
    done = trio.Event()

    class Named(Echo):
        def __init__(self, name: str) -> None:
            super().__init__()
            self.name = name

        def outgoing(self) -> bytes:
            if turns:
                asked.append(f"{len(turns)}{self.name}")
                if len(asked) == len(order.split()):
                    done.set()
            return b""

    ends = [Named("a"), Named("b"), Named("c")]
    carried: list[Loop] = []

    def turn() -> None:
        if carried:
            turns.append(len(turns))
            if len(turns) == 1:
                for end in ends[:2] * 2:
                    end.transport.wake(urgent=False)
                ends[2].transport.wake()
            elif len(turns) == 2:
                ends[2].transport.wake()

    async with pair() as (_, a), pair() as (_, b), pair() as (_, c), running(turn) as (loop, nursery):
        for end, stream in zip(ends, (a, b, c), strict=True):
            nursery.start_soon(loop.carry, stream, end)
        await trio.testing.wait_all_tasks_blocked()
        carried.append(loop)
        loop.wake()
        await done.wait()
    assert asked == order.split()


class Dozing(Echo):
    """Needs no further input until its time, unless it is told to `stay`."""

    def received(self, data: bytes) -> None:
        super().received(data)
        if data != b"stay":
            self.transport.doze()


async def test_a_dozing_connection_is_read_only_when_its_time_comes(pair):
    async with pair() as (near, far), pair() as (other, others_far), running() as (loop, nursery):
        loop.may_doze, dozing = True, Dozing()
        nursery.start_soon(loop.carry, far, dozing)
        nursery.start_soon(loop.carry, others_far, Echo())

        async def echoed(stream, data):
            await stream.send_all(data)
            return await stream.receive_some() == data

        assert await echoed(near, b"first")
        await near.send_all(b"stay")
        assert await echoed(other, b"later") and dozing.heard == b"first"
        loop.read_dozing()
        assert dozing.heard == b"firststay" and await echoed(other, b"a step")
        assert await near.receive_some() == b"stay" and await echoed(near, b"watched again")


async def test_a_client_dozes_only_while_it_awaits_a_reply(pair):
    """The time of the next batch never comes here."""
    async with pair() as (near, far), running() as (loop, nursery):
        loop.may_doze, replica = True, FakeReplica(holding=True)
        nursery.start_soon(Gateway(replica, replica.config.limits, carry=loop.carry).serve, far)
        for count in (1, 2):
            await near.send_all(words("set k 1"))
            while len(replica.submitted) < count:
                await trio.lowlevel.checkpoint()
        for at in (0, 1):
            assert loop.dozing
            replica.answer(at)
            assert await near.receive_some() == b"+OK\r\n"
        await near.send_all(words("ping"))
        assert await near.receive_some() == b"+PONG\r\n"
