"""Lets a caller read in its own thread. The way to the client's thread and back costs more CPU time than a near read.

The *shortcut* is a second connection to the replica in use. It carries one read at a time, once, and only while the
client has no other command. It knows nothing of retries or failover. Unless a plain reply comes soon, it is closed, and
the read goes to `Client.execute` as if it were new. That is safe, since a read has no effect.

A client opens it after several quick reads in a row. So a client whose reads cross an ocean never has one.
"""

import asyncio
import socket
import time
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import hiredis
import trio

from epaxos.client import Client, is_quick_read
from epaxos.client.link import NOTHING, Link, Word, encode
from epaxos.errors import EpaxosError
from epaxos.net.encrypted import Cipher, TlsStream, underlying
from epaxos.runtime.bridge import Bridge, Call

QUICK_S: Final = 0.025
OPEN_AFTER: Final = 16
"""The shortcut is used after this many reads in a row that each took less than `QUICK_S`."""
REOPEN_AFTER: Final = 1_000
"""The further quick reads before another attempt, if it failed or could not be opened. A handshake costs as much."""
WAIT_S: Final = 0.125
"""The longest wait for a reply. It delays the failover from a silent replica by that much, once."""

_COMMAND_BYTES_MAX: Final = 4_096
"""An idle socket takes this much without blocking."""
_READ_BYTES: Final = 1 << 16


class _Connection:
    """A connection that one caller at a time uses, without trio. Its methods raise OSError if it is of no more use."""

    def __init__(self, stream: trio.SocketStream, cipher: Cipher | None, beside: Link) -> None:
        self.socket = socket.socket(fileno=stream.socket.dup().detach())
        self.socket.setblocking(False)
        self.beside = beside
        """The client's connection to the same replica."""
        self._cipher = cipher
        self._reader = hiredis.Reader(notEnoughData=NOTHING, errors="replace")

    def send(self, data: bytes) -> None:
        self.socket.sendall(data if self._cipher is None else self._cipher.encrypt(data))

    def reply(self, received: bytes) -> Any:
        """Return the reply that these bytes complete, or `NOTHING`."""
        self._reader.feed(received if self._cipher is None else self._cipher.decrypt(received))
        try:
            reply = self._reader.gets()
        except hiredis.ProtocolError as error:
            raise ConnectionError(str(error)) from None
        if not received or isinstance(reply, hiredis.ReplyError):
            raise ConnectionError("no plain reply")
        return reply


@dataclass(slots=True)
class _Read:
    """A read of an asyncio task that is on the shortcut."""

    words: tuple[Word, ...]
    copy: Future[Any] | None = None
    """The same read in the client's thread, if a later command was issued meanwhile. Only its reply counts."""


class Shortcut(Bridge[Client]):
    """The thread of a client, and the way around it."""

    def __init__(self, client: Client, *, is_allowed: bool) -> None:
        super().__init__("client", lambda: client)
        self.client = client
        self._route = client._route
        self._is_allowed = is_allowed
        self._quick_reads = 0
        self._is_open = False
        """True from the attempt to open the connection until it is closed. So there is never a second one."""
        self._free: list[_Connection] = []
        """The connection, while no caller has it. Taking it is one `pop`, which no thread or signal can divide."""
        self._read: _Read | None = None
        self._last: Call | None = None
        """The latest call, or None if a caller has given up since. Its command may still be on its way."""
        self._drained_by: Call | None = None
        """The latest call after whose reply the client had no command left."""

    def execute_blocking(self, words: tuple[Word, ...], timeout_s: float | None) -> Any:
        """As `Client.execute`, for a thread that blocks. Raises Unknown after `timeout_s`.

        The commands of different threads have no order while both wait, so a write may pass a read on the shortcut.
        """
        if not (self._is_allowed and is_quick_read(words)) or (timeout_s is not None and timeout_s <= WAIT_S):
            return self.block(self.client.execute, *words, timeout_s=timeout_s)
        began_s = time.monotonic()
        data = encode(words)
        reply = NOTHING
        if connection := self._take(data):
            try:
                connection.socket.settimeout(WAIT_S)
                connection.send(data)
                while (reply := connection.reply(connection.socket.recv(_READ_BYTES))) is NOTHING:
                    connection.socket.settimeout(max(0, began_s + WAIT_S - time.monotonic()))
            except OSError as error:
                if isinstance(error, TimeoutError) and time.monotonic() < began_s + WAIT_S:
                    raise  # it comes from a signal handler of the program
                timeout_s = timeout_s and round(timeout_s + began_s - time.monotonic(), 3)
            finally:
                self._give_back(connection, is_sound=reply is not NOTHING)
        if reply is NOTHING:
            reply = self.block(self.client.execute, *words, timeout_s=timeout_s)
            self._count(began_s)
        return reply

    async def execute_awaiting(self, words: tuple[Word, ...]) -> Any:
        """As `Client.execute`, for a task of asyncio."""
        if not (self._is_allowed and is_quick_read(words)):
            return await self.wait(self.client.execute, *words)
        began_s = time.monotonic()
        data = encode(words)
        reply = NOTHING
        if connection := self._take(data):
            loop = asyncio.get_running_loop()
            read = _Read(words)
            try:
                self._read = read
                with suppress(OSError):  # also the timeout
                    connection.send(data)
                    await asyncio.sleep(0)  # if replies always came at once, a loop of reads would starve other tasks
                    async with asyncio.timeout(WAIT_S):
                        while reply is NOTHING:
                            reply = connection.reply(await loop.sock_recv(connection.socket, _READ_BYTES))
            except BaseException:
                if read.copy is not None:
                    read.copy.cancel()
                raise
            finally:
                self._read = None
                self._give_back(connection, is_sound=reply is not NOTHING)
            if read.copy is not None:
                return await asyncio.wrap_future(read.copy)
        if reply is NOTHING:
            reply = await self.wait(self.client.execute, *words)
            self._count(began_s)
        return reply

    def _take(self, data: bytes) -> _Connection | None:
        """Return the connection, if a read on it can pass no command of this client."""
        is_idle = self._last is self._drained_by and not self._calls
        if not is_idle or self._quick_reads < OPEN_AFTER or len(data) > _COMMAND_BYTES_MAX or self.is_forked:
            return None
        try:
            connection = self._free.pop()
        except IndexError:
            return None
        if connection.beside is not self._route.idle_link:
            self._give_back(connection, is_sound=connection.beside is self._route.link)
            return None
        return connection

    def _give_back(self, connection: _Connection, *, is_sound: bool) -> None:
        """Keep a connection that owes no reply. Close any other."""
        if is_sound:
            self._free.append(connection)
        else:
            connection.socket.close()
            self._back_off()
        if self._is_ending:
            self._close()

    def _back_off(self) -> None:
        self._quick_reads = -REOPEN_AFTER
        self._is_open = False

    def _close(self) -> None:
        with suppress(IndexError):
            self._free.pop().socket.close()

    def _count(self, began_s: float) -> None:
        """Take note of a read that the client's thread has answered."""
        is_quick = time.monotonic() - began_s < QUICK_S
        self._quick_reads = self._quick_reads + 1 if is_quick else min(0, self._quick_reads)
        if self._quick_reads == OPEN_AFTER and not self._is_open:
            self.call(self._open)

    def _post(self, call: Call) -> None:
        # In `gather(kv.get("k"), kv.set("k", 1))` the read must not see the write. So it is sent again, ahead of it.
        if (read := self._read) is not None:
            self._read = None
            self._quick_reads = 0
            read.copy = self.call(self.client.execute, *read.words)
        self._last = call
        super()._post(call)

    def _leave(self, call: Call) -> None:
        if call in self._calls:
            self._last = None
        super()._leave(call)

    # -- in the thread

    def _run(self) -> None:
        try:
            super()._run()
        finally:
            self._is_ending = True
            self._close()

    def _settle(self, call: Call, outcome: Any) -> None:
        if not isinstance(outcome, Exception) and self._route.idle_link is not None:
            self._drained_by = call
        super()._settle(call, outcome)

    async def _open(self) -> None:
        if self._is_open:
            return
        self._is_open = True
        try:
            beside, stream = await self._route.open_beside()
            async with underlying(stream) as plain:  # closing `stream` would end its TLS
                assert isinstance(plain, trio.SocketStream)
                self._free.append(_Connection(plain, stream.cipher if isinstance(stream, TlsStream) else None, beside))
        except EpaxosError, OSError:
            self._back_off()
