"""Delays TCP connections on the loopback, in a process of its own.

A replica that delays its own messages must wake for each of them, which a real link does not ask of it. The relays of
`harness.wan` are tasks of the benchmark, and stand still while it draws a load. They also cost several times as much.

The process reads lines of `PORT DELAY_US`, and answers each with a new port that leads there with this delay in both
directions. It ends with its input.
"""

from __future__ import annotations

import heapq
import os
import selectors
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from typing import Final

import trio

from epaxos.bench.harness.cluster import ClusterError, connected_socket
from epaxos.bench.harness.wan import HOST
from epaxos.runtime import system
from epaxos.topology import Matrix
from epaxos.topology.lab.namespaces import prompt

HELD_BYTES_MAX: Final = 1 << 26
"""The most bytes on the way in one direction of a connection. Beyond them the sender has to wait."""
ANSWER_WITHIN_S: Final = 60.0
_RECEIVE_BYTES: Final = 1 << 16
_RETRY_S: Final = 0.001
"""The pause after a receiver has not taken all its bytes."""


class Relay:
    """The links between all sites of a matrix, each `factor` times as long. Use `open_relay` to get one."""

    def __init__(self, matrix: Matrix, factor: int, process: trio.Process) -> None:
        self._matrix = matrix
        self._factor = factor
        self._process = process

    async def route(self, source: str, target: str, port: int) -> int:
        """As `Wan.route`. Raises ClusterError if the relay does not answer."""
        requests, answers = self._process.stdin, self._process.stdout
        assert requests is not None and answers is not None
        with trio.move_on_after(ANSWER_WITHIN_S), suppress(trio.BrokenResourceError):
            await requests.send_all(b"%d %d\n" % (port, self._factor * self._matrix.between_us(source, target) // 2))
            if answer := await answers.receive_some():
                return int(answer)
        raise ClusterError("the relay of the links does not answer")


@asynccontextmanager
async def open_relay(matrix: Matrix, factor: int) -> AsyncIterator[Relay]:
    """Run a relay for as long as the block lasts."""
    process = await trio.lowlevel.open_process(  # type: ignore[call-arg,unused-ignore]
        [sys.executable, "-m", __name__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    )
    assert process.stdin is not None and process.stdout is not None
    async with process.stdin, process.stdout:
        try:
            yield Relay(matrix, factor, process)
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()


class _Loop:
    """Calls functions when a socket is readable, or at a time that is exact to the microsecond."""

    def __init__(self) -> None:
        self.selector = selectors.DefaultSelector()
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()

    def watch(self, source: socket.socket | int, call: Callable[[], None]) -> None:
        self.selector.register(source, selectors.EVENT_READ, call)

    def after(self, delay_s: float, call: Callable[[], None]) -> None:
        heapq.heappush(self._timers, (time.monotonic() + delay_s, next(self._numbers), call))

    def run(self) -> None:
        timers = self._timers
        while True:
            while timers and timers[0][0] <= time.monotonic():
                heapq.heappop(timers)[2]()
            wait_s = max(0.0, timers[0][0] - time.monotonic()) if timers else ANSWER_WITHIN_S
            for key in system.select_exactly(self.selector, wait_s):
                key.data()


class _Flow:
    """One direction of a connection. The garbage collector closes the sockets once both directions have ended."""

    def __init__(self, loop: _Loop, source: socket.socket, target: socket.socket, delay_s: float) -> None:
        self._loop = loop
        self._source = source
        self._target = target
        self._delay_s = delay_s
        self._held_bytes = 0
        self._due = bytearray()
        """The bytes that have crossed the link, and that the receiver has not taken yet."""
        self._has_ended = False
        source.setblocking(False)
        self._listen()

    def _listen(self) -> None:
        self._loop.watch(self._source, self._read)

    def _read(self) -> None:
        if self._held_bytes >= HELD_BYTES_MAX:
            self._loop.selector.unregister(self._source)
            self._loop.after(_RETRY_S, self._listen)
            return
        data = b""
        with suppress(OSError):
            data = self._source.recv(_RECEIVE_BYTES)
        if not data:
            self._loop.selector.unregister(self._source)
        self._held_bytes += len(data)
        self._loop.after(self._delay_s, partial(self._arrive, data))

    def _arrive(self, data: bytes) -> None:
        is_retrying = bool(self._due)
        self._due += data
        self._has_ended = not data
        if not is_retrying:
            self._write()

    def _write(self) -> None:
        try:
            taken = self._target.send(self._due)
        except BlockingIOError:
            taken = 0
        except OSError:  # the opposite flow tells the sender
            taken = len(self._due)
        del self._due[:taken]
        self._held_bytes -= taken
        if self._due:
            self._loop.after(_RETRY_S, self._write)
        elif self._has_ended:
            with suppress(OSError):
                self._target.shutdown(socket.SHUT_WR)


def _accept(loop: _Loop, listener: socket.socket, port: int, delay_s: float) -> None:
    with suppress(OSError):  # the replica does not listen yet, so its caller is hung up on
        caller, _ = listener.accept()
        caller.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        called = connected_socket(HOST, port)
        _Flow(loop, caller, called, delay_s)
        _Flow(loop, called, caller, delay_s)


def _add_route(loop: _Loop) -> None:
    if not (line := sys.stdin.readline()):
        raise SystemExit
    port, delay_us = map(int, line.split())
    listener = socket.create_server((HOST, 0))
    loop.watch(listener, partial(_accept, loop, listener, port, delay_us / 1e6))
    os.write(sys.stdout.fileno(), b"%d\n" % listener.getsockname()[1])  # in one piece, as `Relay.route` reads it


def _serve() -> None:
    system.allow_files(1 << 20)
    loop = _Loop()
    loop.watch(sys.stdin.fileno(), partial(_add_route, loop))
    with prompt():
        loop.run()


if __name__ == "__main__":
    _serve()
