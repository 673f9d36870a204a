"""Flow control for one follower: a send window in bytes that follows the delay of its acknowledgements.

Each `leadership.Progress` has one. Say that 8 MB may always be in flight. On a link of 10 Mbit/s they queue for six
seconds. The heartbeats wait in the same queue, so the follower begins an election. With 100 KB instead, a link of 100
ms carries only 1 MB a second. So this window doubles in each round trip while entries are acknowledged promptly, and
halves while they queue.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

from epaxos.internal_limits import InternalLimits
from epaxos.protocols.interface import NEVER
from epaxos.protocols.leader.entries import Entry

ENTRY_BYTES: Final = 128
"""The bytes that an entry counts for in the window, besides its batch. This bounds the number of tiny entries."""


def page(entries: Iterable[tuple[int, Entry]], page_bytes: int) -> Iterator[tuple[int, Entry, bool]]:
    """Yield (index, entry, True if it fills the page) for the first entries, until they reach `page_bytes`.

    A candidate fetches a log one such *page* at a time. A whole log could overflow the link, and be sent many times.
    """
    size = 0
    for index, entry in entries:
        size += entry.size + ENTRY_BYTES
        yield index, entry, size >= page_bytes
        if size >= page_bytes:
            return


class Window:
    """Counts the unacknowledged entries of one follower, and limits their bytes."""

    __slots__ = ("_flight", "_flight_bytes", "_limit_bytes", "_fastest_us", "_slack_us", "_least_bytes", "_most_bytes")

    def __init__(self, slack_us: int, limits: InternalLimits) -> None:
        """An acknowledgement is prompt if it takes at most twice as long as the fastest one, or `slack_us` longer.

        Without the slack, a slow sync or a short pause would pass for a queue on a link of 1 ms.
        """
        self._flight: deque[tuple[int, int, int]] = deque()
        """The unacknowledged entries, oldest first, as (index, bytes, monotonic time of sending)."""
        self._flight_bytes = 0
        self._limit_bytes = self._most_bytes = limits.follower_bytes
        self._least_bytes = min(limits.follower_bytes_min, limits.follower_bytes)
        self._fastest_us = NEVER
        self._slack_us = slack_us

    def is_open(self) -> bool:
        """True if one more entry may be sent.

        The entry's own size does not count, or an entry that is larger than the window could never leave.
        """
        return self._flight_bytes < self._limit_bytes

    def first_bytes(self) -> int:
        """Return the size of the oldest unacknowledged entry, or 0."""
        return self._flight[0][1] if self._flight else 0

    def sent(self, index: int, size: int, now_us: int) -> None:
        """Count an entry whose batch has `size` bytes."""
        self._flight.append((index, size + ENTRY_BYTES, now_us))
        self._flight_bytes += size + ENTRY_BYTES

    def acknowledged(self, index: int, now_us: int) -> None:
        """Release the entries up to `index`, and adapt the window.

        One window of bytes is acknowledged in a round trip. So adding the size of each prompt entry doubles the window
        in that time, and taking off half the size of each late one halves it.
        """
        while self._flight and self._flight[0][0] <= index:
            _, size, sent_us = self._flight.popleft()
            self._flight_bytes -= size
            took_us = now_us - sent_us
            # The smallest window causes no queue, so a delay at that size means that the route or the disk has become
            # slower. Take that delay as the new `_fastest_us`. Compared with the old value, every acknowledgement would
            # count as late, and the window would never grow again.
            if took_us < self._fastest_us or self._limit_bytes == self._least_bytes:
                self._fastest_us = took_us
            if took_us > self._fastest_us + max(self._fastest_us, self._slack_us):
                self._limit_bytes = max(self._limit_bytes - size // 2, self._least_bytes)
            elif self._limit_bytes < self._most_bytes:
                self._limit_bytes = min(self._limit_bytes + size, self._most_bytes)

    def restart(self) -> None:
        """Count everything in flight as lost, and begin with the smallest window: a full queue may be the cause."""
        self._flight.clear()
        self._flight_bytes = 0
        self._limit_bytes = self._least_bytes

    def state(self) -> tuple[object, ...]:
        """Return the state for digests."""
        return (list(self._flight), self._limit_bytes, self._fastest_us)
