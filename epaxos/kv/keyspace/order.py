"""The order of keys or members for scans and random choices. This is the pure-Python fallback of `ext/order.pyx`.

The place of a name is a hash of 64 bits, and a cursor is a place. So the order depends on the names alone: a cursor is
valid at every replica, whatever was added or removed meanwhile.
"""

import hashlib
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Final

from epaxos.runtime.accel import choose

_BLOCK: Final = 2048
_Item = tuple[int, bytes]


def _item(name: bytes) -> _Item:
    """Return the place and the name. No place is 0, the cursor that begins and ends a scan."""
    return int.from_bytes(hashlib.blake2b(name, digest_size=8).digest()) or 1, name


class PyOrder:
    """Distinct names, sorted by place."""

    def __init__(self, names: Iterable[bytes] = ()) -> None:
        self._blocks: list[list[_Item]] = [[]]
        """Only the first block may be empty."""
        for name in names:
            self.add(name)

    def _find(self, item: _Item) -> int:
        return bisect_right(self._blocks, item, 1, key=itemgetter(0)) - 1

    def add(self, name: bytes) -> None:
        """Add a name that is not here."""
        item = _item(name)
        at = self._find(item)
        block = self._blocks[at]
        insort(block, item)
        if len(block) > _BLOCK:
            self._blocks[at : at + 1] = block[: _BLOCK // 2], block[_BLOCK // 2 :]

    def remove(self, name: bytes) -> None:
        """Remove a name that is here."""
        item = _item(name)
        at = self._find(item)
        block = self._blocks[at]
        del block[bisect_left(block, item)]
        if at and not block:
            del self._blocks[at]

    def copy(self) -> PyOrder:
        """Return a copy, without hashing the names again."""
        other = PyOrder()
        other._blocks = [block.copy() for block in self._blocks]
        return other

    def page(self, first: int, count: int) -> tuple[list[bytes], int]:
        """Return `count` names from place `first` on, and the next place or 0. Names with one place stay together."""
        names: list[bytes] = []
        start, last = (first, b""), 0
        for at in range(self._find(start), len(self._blocks)):
            block = self._blocks[at]
            for place, name in block[bisect_left(block, start) :]:
                if len(names) >= count and place != last:
                    return names, place
                names.append(name)
                last = place
        return names, 0

    def at(self, ranks: Sequence[int]) -> list[bytes]:
        """Return the names with these ranks."""
        ends = list(accumulate(map(len, self._blocks)))
        found = ((bisect_right(ends, rank), rank) for rank in ranks)
        return [self._blocks[at][rank - ends[at]][1] for at, rank in found]


Order = choose("order", "Order", PyOrder)
"""The implementation in use."""
