"""The index by key in memory, with which the reader of one key skips the batches that do not have that key.

It serves a short log, and the end of a long one, which `stored_index.py` lacks.

It holds the hashes of all keys of each batch that such a reader has read. Readers build it from
the pages that they read anyway, so a write pays nothing. It takes 4 bytes for each key of a retained entry, and 12 for
each batch. Two keys may have the same hash, which costs one needless read. The index is divided into *stretches* of
consecutive batches.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from epaxos.command import HEADER
from epaxos.engine.apply.applied_log import LoggedBatch
from epaxos.packing import short_hash, short_hashes

NEAR_BATCHES: Final = 16
"""A key's batches within this many batches of the first hit are read in one step, with the batches between them."""
STRETCH_BYTES: Final = 1 << 20
"""A stretch ends once it has this many bytes of hashes. One step searches one stretch, and commands wait meanwhile."""
_SPAN_MAX: Final = 1 << 63
"""A stretch also ends before its cursors span more than this, which would overflow `_Stretch._cursors`."""


class Hits(NamedTuple):
    """The result of a search: the next range of batches that may have the key."""

    first: int
    """No batch up to this cursor has the key."""
    last: int | None
    """The cursor before the last batch of the range. None if nothing was found, and the search must go on at `first`.
    """


class _Stretch:
    """The hashes of all batches between two cursors."""

    def __init__(self, start: int) -> None:
        self.start = start
        self.end = start
        self._hashes = bytearray()
        self._places = array("I")
        """For each batch, the place of its first hash among the hashes of the stretch."""
        self._cursors = array("Q")
        """For each batch, the cursor before it, less `start`."""

    def has_room(self, end: int) -> bool:
        return len(self._hashes) < STRETCH_BYTES and end - self.start < _SPAN_MAX

    def add(self, batches: Sequence[LoggedBatch], end: int) -> None:
        for logged in batches:
            if self.end <= logged.cursor < end:
                self._places.append(len(self._hashes))
                self._cursors.append(logged.cursor - self.start)
                self._hashes += short_hashes(logged.batch.data, HEADER.size)
        self.end = end

    def find(self, wanted: bytes, after: int) -> Hits:
        place = self._hashes.find(wanted, self._place_of(bisect_left(self._cursors, after - self.start)))
        if place < 0:
            return Hits(self.end, None)
        first = self._batch_at(place)
        last = self._batch_at(self._hashes.rfind(wanted, place, self._place_of(first + NEAR_BATCHES) + len(wanted) - 1))
        return Hits(self.start + self._cursors[first], self.start + self._cursors[last])

    def _place_of(self, batch: int) -> int:
        return self._places[batch] if batch < len(self._places) else len(self._hashes)

    def _batch_at(self, place: int) -> int:
        return bisect_right(self._places, place) - 1


class KeyIndex:
    """The stretches of the durable history that are indexed, oldest first. They do not overlap.

    All cursors that it is given must lie between two batches.
    """

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._stretches: list[_Stretch] = []

    def find(self, key: bytes, after: int) -> Hits | None:
        """Search for a key after a cursor. Return None if the batches there are not indexed.

        The empty key is not indexed: it stands for the commands without a key too, which have another hash.
        """
        at = bisect_right(self._stretches, after, key=attrgetter("start"))
        if not key or not at or after >= self._stretches[at - 1].end:
            return None
        return self._stretches[at - 1].find(short_hash(self._secret, key), after)

    def may_have(self, key: bytes, logged: LoggedBatch) -> bool:
        """False if a batch, which need not be indexed, certainly lacks a key. It looks at no payload."""
        return not key or short_hash(self._secret, key) in short_hashes(logged.batch.data, HEADER.size)

    def add(self, after: int, batches: Sequence[LoggedBatch], end: int) -> None:
        """Index the batches between two cursors. Skip the indexed ones, and stop at the next stretch."""
        stretches = self._stretches
        at = bisect_right(stretches, after, key=attrgetter("start"))
        if at < len(stretches):
            end = min(end, stretches[at].start)
        known = stretches[at - 1].end if at else -1
        if end <= max(after, known):
            return
        if known < after or not stretches[at - 1].has_room(end):
            stretches.insert(at, _Stretch(max(after, known)))
            at += 1
        stretches[at - 1].add(batches, end)

    def forget(self, cursor: int) -> None:
        """Drop the stretches that end at or before a cursor."""
        del self._stretches[: bisect_right(self._stretches, cursor, key=attrgetter("end"))]
