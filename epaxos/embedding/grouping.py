"""Calls from tasks of asyncio. Those of one pass of the event loop share a command, and one trip to the replica."""

from __future__ import annotations

import asyncio
import copy
from typing import Any, Final

from epaxos.embedding.caller import Caller
from epaxos.errors import Rejected
from epaxos.runtime.bridge import Bridge

CALLS_MAX: Final = 256
"""The most calls in a command."""
BYTES_MAX: Final = 1 << 16
"""The size of a command from which on it takes no more calls. A larger call has a command of its own."""
_KEY_BYTES: Final = 16
"""The size of a key's entry in a batch, beside the key."""

_Call = tuple[bytes, list[bytes], bool, "asyncio.Future[Any]"]


class _Group:
    def __init__(self, writes: bool) -> None:
        self.writes = writes
        self.calls: list[bytes] = []
        self.keys: list[bytes] = []
        self.keys_of_calls: list[list[bytes]] = []
        self.futures: list[asyncio.Future[Any]] = []
        self.size = 0


class Grouping:
    """The calls of one event loop."""

    def __init__(self, bridge: Bridge[Caller]) -> None:
        self._bridge = bridge
        self._caller = bridge.opened.result()
        self._bytes_max = min(BYTES_MAX, self._caller.replica.config.limits.batch_bytes // 2)
        self._loop = asyncio.get_running_loop()
        self._queued: list[_Call] = []
        self._in_flight: set[bytes] = set()
        """Keys of unanswered writes. Calls on them may have to wait, so they share no command with other calls."""

    def put(self, call: bytes, keys: list[bytes], writes: bool) -> asyncio.Future[Any]:
        """Queue a call. Return the future of its outcome."""
        if asyncio.get_running_loop() is not self._loop:
            return asyncio.wrap_future(self._bridge.call(self._caller.ask_one, call, keys, writes))
        if not self._queued:
            self._loop.call_soon(self._flush)
        future: asyncio.Future[Any] = asyncio.Future(loop=self._loop)
        self._queued.append((call, keys, writes, future))
        return future

    def _flush(self) -> None:
        queued, self._queued = self._queued, []
        groups: dict[tuple[bool, bool, bool], _Group] = {}
        for call, keys, writes, future in queued:
            if future.done():
                continue
            kind = writes, not keys, self._in_flight.isdisjoint(keys)
            size = len(call) + _KEY_BYTES * len(keys) + len(b"".join(keys))
            group = groups.get(kind)
            if group is None or group.size + size > self._bytes_max or len(group.calls) == CALLS_MAX:
                if group is not None:
                    self._send(group)
                group = groups[kind] = _Group(writes)
            group.calls.append(call)
            group.keys += keys
            group.keys_of_calls.append(keys)
            group.futures.append(future)
            group.size += size
        for group in groups.values():
            self._send(group)

    def _send(self, group: _Group) -> None:
        if group.writes:
            self._in_flight.update(group.keys)
        asked = asyncio.wrap_future(self._bridge.call(self._caller.ask, group.calls, group.keys, group.writes))
        asked.add_done_callback(lambda _: self._answer(group, asked))

    def _send_singly(self, group: _Group) -> None:
        for call, keys, future in zip(group.calls, group.keys_of_calls, group.futures, strict=True):
            if not future.done():
                single = _Group(group.writes)
                single.calls, single.keys, single.futures = [call], keys, [future]
                self._send(single)

    def _answer(self, group: _Group, asked: asyncio.Future[list[Any]]) -> None:
        if group.writes:
            self._in_flight.difference_update(group.keys)
        error = asked.exception()
        if isinstance(error, Rejected) and error.reason == "too_new" and len(group.calls) > 1:
            self._send_singly(group)  # the other calls may be ones that every voter can run
            return
        if error:
            for future in group.futures:
                if not future.done():
                    future.set_exception(copy.copy(error))
            return
        for future, outcome in zip(group.futures, asked.result(), strict=True):
            if not future.done():
                future.set_result(outcome)
