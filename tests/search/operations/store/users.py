"""The clients of the store. Each has a host of its own, which is next to one replica and far from the others."""

import abc
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing, suppress
from random import Random
from typing import Any, Final

import hiredis
import trio

from epaxos.client import Client, Word
from epaxos.client.link import encode, failure
from epaxos.errors import EpaxosError, Rejected
from epaxos.node.config import Config
from tests.search.operations.connection import Socket
from tests.search.operations.hosts import PROCESS, Host, Process
from tests.search.operations.store.calls import Call, Words
from tests.search.operations.store.sites import Sites

Tap = Callable[[Socket], Callable[[bytes], None]]
"""Gets the replica's end of a new connection, and returns the listener for all that the replica sends there."""

ENDED: Final = (EOFError, trio.BrokenResourceError, trio.ClosedResourceError)
"""The errors of a connection that has ended."""
_LOST_REPLIES: Final = 0.05
"""The share of the replies at which the connection of a flaky client breaks. Only a retry can then double a write."""
_OPTIONS: Final[tuple[dict[str, Any], ...]] = (
    *({}, {}, {}, {"fifo": True}, {"ordered": False}),
    *({"retry_ms": 0}, {"retry_ms": 2_500}, {"timeout_s": 0.3}),
)


class User(abc.ABC):
    """A program that calls the store. In a seed with faults, it may give up on a call at any moment."""

    def __init__(self, sites: Sites, rng: Random, kind: str, tap: Tap | None, near: Host | None = None) -> None:
        """The current task and its children become that program."""
        self.host = Host(1_000 + sites.unique(), "client", on_dial=self._on_dial)
        self.name = f"{kind}{self.host.number}"
        self.near = near or rng.choice(sites.cluster.voters or sites.cluster.hosts)
        self.impatience = rng.choice([0, 0, 0.1, 0.4]) * sites.has_faults
        """The share of the calls with a deadline."""
        self.calls: list[Call] = []
        self._sites = sites
        self._rng = rng
        self._tap = tap
        self._is_flaky = sites.has_faults and rng.random() < 0.3
        sites.user_hosts.append(self.host)
        sites.network.path(self.host, self.near).delay_us = sites.network.path(self.near, self.host).delay_us = 0
        PROCESS.set(Process(self.host))

    def _on_dial(self, socket: Socket, server: Process) -> None:
        sites = self._sites
        listener = None if self._tap is None else self._tap(socket.other)

        def on_reply(data: bytes) -> None:
            if listener is not None:
                listener(data)
            if self._is_flaky and not sites.is_calm and sites.noise.random() < _LOST_REPLIES:
                socket.reset()

        socket.other.tap(on_reply)
        socket.tap(lambda data: sites.asked_s.update({server.host: trio.current_time()}))

    def deadline(self) -> trio.CancelScope:
        """Return the scope of one call."""
        rng = self._rng
        is_impatient = rng.random() < self.impatience
        return trio.move_on_after(rng.choice([0.01, 0.1, 0.5, 3]) * rng.random() if is_impatient else math.inf)

    def _begin(self, words: Words) -> Call:
        self.calls.append(Call(self.name, words))
        return self.calls[-1]

    @abc.abstractmethod
    async def send(self, *commands: Words) -> list[Call]:
        """Issue the commands together and in this order. Return when each has its outcome, or was given up."""

    async def call(self, *words: Word) -> Call:
        """As `send`, for one command."""
        return (await self.send(words))[0]


class Native(User):
    """The tasks that share a native client."""

    def __init__(self, sites: Sites, rng: Random, tap: Tap | None, options: dict[str, Any]) -> None:
        super().__init__(sites, rng, "native", tap)
        self.is_fifo = bool(options.get("fifo"))
        self.name += "".join(f" {name}={value}" for name, value in options.items())
        config = Config.parse(sites.config([*sites.cluster.listed, self.near], sites.cluster.id))
        self.client = Client(config, self.near.name, **options)

    async def send(self, *commands: Words) -> list[Call]:
        """As `User.send`. Each command has a task of its own."""
        calls: list[Call] = []

        async def send_next() -> None:  # tasks start in any order
            calls.append(call := self._begin(commands[len(calls)]))
            with self.deadline() as deadline:
                try:
                    reply = await self.client.execute(*call.words)
                except EpaxosError as error:
                    reply = error
                call.settle(reply)
            call.is_given_up = deadline.cancelled_caught

        async with trio.open_nursery() as nursery:
            for _ in commands[1:]:
                nursery.start_soon(send_next)
            await send_next()
        return calls


class Plain(User):
    """A connection of a Redis client that never retries. It pipelines, reads slowly, half-closes and gives up."""

    def __init__(self, sites: Sites, rng: Random, tap: Tap | None, near: Host | None) -> None:
        super().__init__(sites, rng, "plain", tap, near)
        self.is_ordered = rng.random() < 0.8
        self.is_slow = rng.random() < 0.2
        self.half_closes = rng.choice([0, 0, 0.15]) * sites.has_faults
        """The share of the pipelines after which it closes its sending side."""
        self.loyalty = 0.6
        """The share of its connections that go to the nearest replica."""
        self.server = self.near
        """The host of its last connection."""
        self.socket: Socket | None = None
        self._is_resp3 = rng.random() < 0.3
        self._reader = hiredis.Reader()

    def close(self) -> None:
        """Close the connection, if there is one."""
        if self.socket is not None:
            self.socket.close()
        self.socket = None

    async def connect(self) -> Socket:
        """Return the connection, or a new one to some replica that serves."""
        greeting: list[Words] = [("HELLO", 3)] if self._is_resp3 else []
        greeting += [("PING",) if self.is_ordered else ("EPAXOS", "UNORDERED")]
        while self.socket is None:
            hosts = self._sites.cluster.hosts
            self.server = (
                self.near if self.near in hosts and self._rng.random() < self.loyalty else self._rng.choice(hosts)
            )
            with trio.move_on_after(1), suppress(OSError, *ENDED):
                self.socket = await self._sites.network.dial(*self.server.client)
                self.socket.set_window(self._rng.choice([16, 200]) if self.is_slow else None)
                self._reader = hiredis.Reader(notEnoughData=...)
                await self.socket.send_all(b"".join(map(encode, greeting)))
                if not any([isinstance(await self.read(), EpaxosError) for _ in greeting]):
                    return self.socket
            self.close()
            await trio.sleep(0.3)
        return self.socket

    async def read(self) -> Any:
        """Return the next reply in the form of RESP2, or the error that it stands for. Raises one of `ENDED`."""
        assert self.socket is not None
        while (reply := self._reader.gets()) is ...:
            if self.is_slow and self._rng.random() < 0.1:
                await trio.sleep(0.2 * self._rng.random())
            if not (data := await self.socket.receive_some()):
                raise EOFError
            self._reader.feed(data)
        if isinstance(reply, hiredis.ReplyError):
            return Rejected("closed", str(reply)) if str(reply).startswith("LOADING") else failure(reply)
        return _as_resp2(reply)

    async def send(self, *commands: Words) -> list[Call]:
        """As `User.send`, in one pipeline."""
        await self.connect()
        return await self.go_on(*commands)

    async def begin(self, *commands: Words) -> list[Call]:
        """As `send`, for commands that `go_on` will follow."""
        await self.connect()
        return await self._exchange(commands, half_closes=False)

    async def go_on(self, *commands: Words) -> list[Call]:
        """As `send`, on the present connection. The commands fail if that has ended."""
        calls = await self._exchange(commands, half_closes=self._rng.random() < self.half_closes)
        if self._rng.random() < (0.5 if any(call.error for call in calls) else 0.03):
            self.close()
        return calls

    async def _exchange(self, commands: Sequence[Words], *, half_closes: bool) -> list[Call]:
        rng, calls = self._rng, [*map(self._begin, commands)]
        if self.socket is None:
            for call in calls:
                call.settle(Rejected("closed"))
            return calls
        data = b"".join(map(encode, commands))
        with self.deadline(), suppress(*ENDED):
            if rng.random() < 0.2:
                cut = rng.randrange(len(data))
                await self.socket.send_all(data[:cut])
                await trio.sleep(0.05 * rng.random())
                data = data[cut:]
            await self.socket.send_all(data)
            if half_closes:
                await trio.sleep(rng.choice([0, 0.1]) * rng.random())
                await self.socket.send_eof()
            for call in calls:
                call.settle(await self.read())
        if half_closes or calls[-1].ended_s == math.inf:
            self.close()
        return calls


def _as_resp2(reply: Any) -> Any:
    if isinstance(reply, dict):
        return [[key, _as_resp2(value)] for key, value in reply.items()]
    return [*map(_as_resp2, reply)] if isinstance(reply, list) else reply


@asynccontextmanager
async def native(sites: Sites, rng: Random, tap: Tap | None = None, **options: Any) -> AsyncIterator[Native]:
    """Run a native client. Without `options`, it draws its own."""
    user = Native(sites, rng, tap, options or rng.choice(_OPTIONS))
    async with user.client:
        yield user


@asynccontextmanager
async def plain(sites: Sites, rng: Random, tap: Tap | None = None, near: Host | None = None) -> AsyncIterator[Plain]:
    """Run a plain client, next to a given replica or to any."""
    with closing(Plain(sites, rng, tap, near)) as user:
        yield user


def anyone(sites: Sites, rng: Random, tap: Tap | None = None, **options: Any) -> AbstractAsyncContextManager[User]:
    """Run a client of either kind. `options` are for a native one."""
    return plain(sites, rng, tap) if rng.random() < 0.5 else native(sites, rng, tap, **options)
