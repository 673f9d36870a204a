"""The durability gate and the timers: what an effect waits for before it leaves the replica.

The saves of a turn form one write group. A `Send` or `Decide` waits until the marks it depends on are durable. Marks
only grow, so held effects leave in order. Groups are numbered here, and mapped back to the protocol's own marks.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterator
from typing import cast

from epaxos.protocols.interface import NEVER, NEWEST, Decide, Save, Send, Timer
from epaxos.storage.interface import WriteBatch


class Gate:
    """Holds writes until the end of the turn, and effects until their marks are durable."""

    def __init__(self, lazy_us: int, patience_us: int = 0) -> None:
        self.wake_us = NEVER
        """The latest time to write records that nothing waits for."""
        self._lazy_us = lazy_us
        self._patience_us = patience_us
        self.records: dict[bytes, bytes | None] = {}
        """The records to write. None deletes."""
        self._urgent = False
        self._prefix = b""
        self._mark = 0
        self._newest_urgent = 0
        self._written = 0
        self._durable = 0
        self._held: deque[tuple[int, Send | Decide]] = deque()
        self._group = 0
        self._groups: deque[tuple[int, int, int]] = deque()
        """(group, newest mark in it, cursor of the user's log that it makes durable)"""
        self.delivered = 0
        """No durable entry of the user's log has a cursor above this."""
        self.piggybacked: list[Send] = []
        """Messages that may leave and wait for company."""
        self.leave_us = NEVER
        """When they leave without any."""

    def enter(self, prefix: bytes) -> None:
        """Serve a new protocol, whose keys get this prefix. The marks of the last one would release unsynced votes."""
        self._prefix = prefix
        self._mark = self._newest_urgent = self._written = self._durable = 0
        self._groups = deque((group, 0, cursor) for group, _, cursor in self._groups)
        self._held.clear()
        self.leave()

    def hurry(self) -> None:
        """Write the records at the end of this turn."""
        self._urgent = True

    def save(self, effect: Save) -> None:
        """Gather records. The last put or drop of a key counts."""
        records, prefix = self.records, self._prefix
        for key, value in effect.puts:
            records[prefix + key] = value
        for key in effect.drops:
            records[prefix + key] = None
        self._mark = effect.mark
        if effect.urgent:
            self._urgent = True
            self._newest_urgent = effect.mark

    def passes(self, effect: Send | Decide) -> bool:
        """True if the effect may leave at once. Otherwise `release` yields it when its mark is durable."""
        after = self._newest_urgent if effect.after == NEWEST else effect.after
        if after <= self._durable:
            return True
        self._urgent = self._urgent or after > self._written
        self._held.append((after, effect))
        return False

    def release(self) -> Iterator[Send | Decide]:
        """Yield the held effects whose marks are durable now, in order."""
        while self._held and self._held[0][0] <= self._durable:
            yield self._held.popleft()[1]

    def wait(self, effect: Send, now_us: int) -> None:
        """Keep a message that may leave until there is another one, or its time has come."""
        self.piggybacked.append(effect)
        self.leave_us = min(self.leave_us, now_us + self._patience_us)

    def leave(self) -> list[Send]:
        """Return the messages that waited for company."""
        effects, self.piggybacked, self.leave_us = self.piggybacked, [], NEVER
        return effects

    @property
    def oldest_unsynced(self) -> int | None:
        """The number of the oldest write batch that is not durable yet, if there is one."""
        return self._groups[0][0] if self._groups else None

    def durable(self, group: int) -> int | None:
        """Take note that groups up to `group` are on disk. Return the protocol's mark for them, or None if it has not
        moved."""
        mark = self._durable
        while self._groups and self._groups[0][0] <= group:
            _, mark, self.delivered = self._groups.popleft()
        if mark == self._durable:
            return None
        self._durable = mark
        return mark

    def flush(self, now_us: int, cursor: int, *, at_once: bool = False) -> WriteBatch | None:
        """Return the records as one group to write, or None while only lazy records wait and their timer runs.

        `cursor` is how far the user's log goes with these records. With `at_once` no record is lazy.
        """
        if not (self._urgent or at_once):
            if self.wake_us == NEVER:
                self.wake_us = now_us + self._lazy_us
            if now_us < self.wake_us:
                return None
        records, self.records = self.records, {}
        self._urgent = False
        self._written = self._mark
        self.wake_us = NEVER
        self._group += 1
        self._groups.append((self._group, self._mark, cursor))
        drops = tuple([key for key, value in records.items() if value is None]) if None in records.values() else ()
        for key in drops:
            del records[key]
        return WriteBatch(puts=tuple(cast("dict[bytes, bytes]", records).items()), drops=drops, mark=self._group)


class Timers:
    """Named timers, due in the order of their times, then of their setting."""

    def __init__(self) -> None:
        self.next_us = NEVER
        """When the next timer is due."""
        self._set: dict[Timer, tuple[int, int, Timer]] = {}
        self._heap: list[tuple[int, int, Timer]] = []
        """The entries of `_set`, and behind the first of them some that were moved or cleared."""
        self._sequence = 0

    def set(self, timer: Timer, at_us: int) -> None:
        """Set or move a timer."""
        self._sequence += 1
        self._set[timer] = entry = (at_us, self._sequence, timer)
        heapq.heappush(self._heap, entry)
        self._find_next()

    def clear(self, timer: Timer) -> None:
        """Clear a timer if it is set."""
        if self._set.pop(timer, None) is not None:
            self._find_next()

    def take(self) -> Timer:
        """Return the timer that is due next, and clear it."""
        timer = self._heap[0][2]
        self.clear(timer)
        return timer

    def waiting(self) -> list[tuple[int, Timer]]:
        """Return (due time, name) of every timer, the next one first."""
        return [(at_us, timer) for at_us, _, timer in sorted(self._set.values())]

    def _find_next(self) -> None:
        while self._heap and self._set.get(self._heap[0][2]) is not self._heap[0]:
            heapq.heappop(self._heap)
        self.next_us = self._heap[0][0] if self._heap else NEVER
