"""Changes of keys, as they happen.

A watcher has a connection of its own, to one replica. When that connection is lost, the next replica may have changes
that the watcher has not heard of. So the first change on each connection names no key: everything may be different.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import copy_context
from typing import Final, NamedTuple

import hiredis
import trio

from epaxos.client.attempt import Attempt
from epaxos.client.commands import Key
from epaxos.client.failover import QUESTION, SUSPECT_S
from epaxos.client.link import encode, failure
from epaxos.client.route import ITS_OWN, Route, WrongReplica
from epaxos.errors import TRANSIENT, EpaxosError, Rejected, Unknown
from epaxos.ids import ReplicaId
from epaxos.runtime.nursery import bare_nursery

PING_S: Final = 1.0
"""The silence after which a watcher sends a heartbeat. A frozen replica does not answer it."""
BEAT_S: Final = 5.0
"""The shortest time between two heartbeats that need a quorum. Such a heartbeat is a replicated command. All other
heartbeats are PINGs."""
PAUSE_S: Final = 1.0
"""How long a watcher waits when no replica can be reached."""
_GLANCE_S: Final = 0.05
"""The least time for which a watcher tries to read before it regards the replica as silent. Data may have arrived while
the watcher's caller was busy."""
_READ_BYTES: Final = 64 * 1024
_OF_KEY: Final = b"__keyspace@0__:"
_BEAT: Final = b"\0beat"
"""A channel on which no program publishes."""
_SPECIAL: Final = re.compile(rb"([\\*?\[])")
_PASSING: Final = TRANSIENT | ITS_OWN
"""The reasons of `Rejected` that are temporary, or concern only one replica. The watcher connects again after them."""


class Change(NamedTuple):
    """A notification that one key has changed, or that any key may have."""

    key: bytes | None
    """None means that changes may have been missed: reread all keys."""
    event: str = ""
    """The name of the event in Redis: `set`, `del`, `expired`, `lpush` and so on."""


@asynccontextmanager
async def watch(route: Route, prefix: Key) -> AsyncIterator[AsyncIterator[Change]]:
    """See `Client.watch`."""
    watcher = _Watcher(route, prefix.encode() if isinstance(prefix, str) else prefix)
    try:
        yield watcher
    finally:
        await watcher.aclose()


def _spawn(function: Callable[[], Awaitable[None]]) -> None:
    """Run a function in a system task, which `_Watcher.aclose` ends.

    A watch cannot have a nursery, since `foreign.py` begins it in one task and ends it in another.
    """
    trio.lowlevel.spawn_system_task(function, context=copy_context())


class _Watcher(AsyncIterator[Change]):
    """The changes of the keys with a prefix."""

    def __init__(self, route: Route, prefix: bytes) -> None:
        self._route = route
        self._begin = encode(("PSUBSCRIBE", _OF_KEY + _SPECIAL.sub(rb"\\\1", prefix) + b"*"))
        self._at: ReplicaId = 0
        self._stream: trio.abc.Stream | None = None
        self._reader = hiredis.Reader()
        self._asked = False
        """True if the replica owes a reply."""
        self._since_s = 0.0
        """When data was last sent or received."""
        self._beat_s = 0.0
        """When the watcher last sent a command that needs a quorum."""
        self._receiving = Attempt(self._receive, _spawn)
        """Receiving goes on when the caller is cancelled. Otherwise a caller that polls with a short timeout would
        never finish connecting, or detecting a failure."""

    async def aclose(self) -> None:
        """Stop receiving, and close the connection."""
        await self._receiving.abort()
        await self._disconnect()

    async def _disconnect(self) -> None:
        stream = self._stream
        self._stream = None
        self._reader = hiredis.Reader()
        if stream is not None:
            await trio.aclose_forcefully(stream)

    async def __anext__(self) -> Change:
        while True:
            word = self._reader.gets()
            if word is False:
                await self._receiving.result()
            elif isinstance(word, hiredis.ReplyError):
                await self._refused(failure(word))
            elif word[0] == b"psubscribe":
                return Change(None)
            elif word[0] == b"pmessage":
                return Change(word[2].removeprefix(_OF_KEY), word[3].decode())

    async def _receive(self) -> None:
        """Connect if there is no connection, or else read more data into `_reader`."""
        if self._stream is None:
            await self._connect()
        else:
            await self._read()

    async def _connect(self) -> None:
        """Connect to the first replica that can be reached, however long that takes. Raises WrongReplica."""
        while self._stream is None:
            try:
                self._at, self._stream = await self._route.open_apart()
            except WrongReplica:
                raise
            except Rejected:
                await trio.sleep(PAUSE_S)
        self._asked = True
        self._since_s = self._beat_s = trio.current_time()
        await self._send(self._begin)

    async def _read(self) -> None:
        """Receive something, or send a heartbeat. Leave the replica if it is gone or silent."""
        assert self._stream is not None
        data: bytes | bytearray | None = None
        async with bare_nursery() as nursery:
            nursery.start_soon(self._time_out, nursery.cancel_scope)
            try:
                data = await self._stream.receive_some(_READ_BYTES)
            except trio.BrokenResourceError:
                data = b""
            self._reader.feed(bytes(data))
            self._asked = False
            self._since_s = trio.current_time()
            nursery.cancel_scope.cancel()
        if data is None and not self._asked:
            await self._beat()
        elif not data:
            await self._leave()

    async def _time_out(self, reading: trio.CancelScope) -> None:
        """Cancel `reading` when a heartbeat is due, or when the replica has failed to answer one."""
        await trio.sleep(_GLANCE_S)
        await trio.sleep_until(self._since_s + (SUSPECT_S if self._asked else PING_S))
        while self._asked and trio.current_time() < self._since_s + self._route.silence_max_s:
            _, better = await self._route.examine(self._at, QUESTION)
            if better is not None:
                better.end()
                break
            await trio.sleep(PAUSE_S)
        reading.cancel()

    async def _beat(self) -> None:
        self._asked = True
        self._since_s = trio.current_time()
        if self._since_s - self._beat_s < BEAT_S:
            await self._send(encode(("PING",)))
        else:
            self._beat_s = self._since_s
            await self._send(encode(("SUBSCRIBE", _BEAT)) + encode(("UNSUBSCRIBE", _BEAT)))

    async def _refused(self, error: EpaxosError) -> None:
        """Leave a replica that cannot serve now. Raises any other error."""
        if not isinstance(error, Unknown) and getattr(error, "reason", "") not in _PASSING:
            raise error
        await self._leave()
        await trio.sleep(PAUSE_S)

    async def _leave(self) -> None:
        self._route.failed(self._at)
        await self._disconnect()

    async def _send(self, data: bytes) -> None:
        assert self._stream is not None
        try:
            await self._stream.send_all(data)
        except trio.BrokenResourceError:
            await self._leave()
