"""The window of a busy key: how many own batches of entangled commands on it may be unexecuted here.

A command is *entangled* if one of its keys has an unexecuted predecessor. It depends on that predecessor, and the
predecessor may come to depend on it. While such commands arrive faster than they execute, they form one growing cycle,
and none executes before the cycle ends. The window ends it. Commands that wait for the window share the next batch, so
the key loses no throughput.

Batches that the protocol has scheduled seldom form cycles, so they take less of the window.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from epaxos.command import CONT
from epaxos.packing import walk

Keys = frozenset[int]
"""The hashes of the keys of a batch. Commands on the whole state share one."""

NO_KEYS: Final[Keys] = frozenset()

WEIGHT: Final = 8
"""A batch takes as much of a window as this many scheduled ones."""


def keys_of(run: bytes) -> Keys:
    """Return the keys that a run touches."""
    return frozenset(entry[0] for entry in walk(run))


class HotKeyWindow:
    """For every key, the weight of own batches of entangled commands that are unexecuted here."""

    def __init__(self, size: int) -> None:
        self._size = size * WEIGHT
        self._batches: Counter[int] = Counter()
        self._full: set[int] = set()

    def has_room(self, run: bytes) -> bool:
        """True if a batch with these commands may be proposed now."""
        return not self._full or self._full.isdisjoint(entry[0] for entry in walk(run))

    def parked(self, run: bytes) -> bytes:
        """Return a byte for each command: 1 if the window of one of its keys is full."""
        mask = bytearray()
        for key, _, _, _, flags in walk(run):
            if not flags & CONT:
                mask.append(0)
            mask[-1] |= key in self._full
        return bytes(mask)

    def enter(self, keys: Keys) -> None:
        """Count a batch of entangled commands that is proposed."""
        for key in keys:
            self._batches[key] += WEIGHT
            if self._batches[key] >= self._size:
                self._full.add(key)

    def leave(self, keys: Keys, weight: int) -> bool:
        """Remove a batch's weight, or a part of it. Return True if a full window has room now."""
        full = len(self._full)
        for key in keys:
            left = self._batches[key] - weight
            if left < self._size:
                self._full.discard(key)
            if left:
                self._batches[key] = left
            else:
                del self._batches[key]
        return len(self._full) < full
