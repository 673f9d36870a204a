"""Deduplication: a batch takes effect once, however often the log holds it. `Member.decided` applies the filter.

Say that B forwards `INCR k` to the leader A, which appends it and dies. B cannot know whether the entry has survived,
so it sends the batch to the new leader C, and the log may hold it twice. No leader can prevent that in every case,
since links also duplicate and delay. The second copy is decided as a NOP instead. The log before an entry determines
whether it is a copy, so all replicas agree on that, also after a restart.

The memory is bounded. A batch's name has three parts. The *origin* is the replica whose clients sent the batch. The
*incarnation* grows with each restart of the origin. The number grows with each batch. For each origin, only a window of
numbers below its highest one is remembered. A batch below the window may be a copy, so it is refused as well. If the
origin still waits for that batch, it tells the clients that the batch was not applied. A batch of an earlier
incarnation is refused too: its numbers are forgotten, and its clients lost their connections with the restart.
"""

from typing import Final, NamedTuple

from epaxos.command import NOP, Batch, Payload
from epaxos.ids import BatchNumber, ReplicaId

_NONE_SEEN: Final = (-1, 0, 0)


class Decided(NamedTuple):
    """The state of `Dedup` after the log up to `upto`, in the form that is saved when the log is compacted."""

    upto: int
    refused: list[int]
    """As `Dedup.refused`."""
    rows: list[tuple[ReplicaId, int, int, bytes]]
    """For each origin: (origin, incarnation, highest number, a little-endian bitmap of the numbers seen)."""


NOTHING_DECIDED: Final = Decided(0, [], [])


class Dedup:
    """Remembers which batches the log up to index `upto` has decided, and turns later copies into NOPs."""

    def __init__(self, decided: Decided, numbers: int) -> None:
        """`numbers` is the size of the window: how many batch numbers are remembered for each origin."""
        self._numbers = numbers
        self._all = (1 << numbers) - 1
        self.upto = decided.upto
        self.refused = set(decided.refused)
        """The indices of the entries that were turned into NOPs, because their batch was decided before or came too
        late. Compacted indices are dropped."""
        self._rows: dict[ReplicaId, tuple[int, int, int]] = {
            origin: (incarnation, highest, int.from_bytes(seen, "little"))
            for origin, incarnation, highest, seen in decided.rows
        }
        """For each origin: (incarnation, highest number, a bit for each number seen, with bit 0 for the highest)."""

    def decided(self) -> Decided:
        """Return the state from which a later incarnation continues, once the log up to `upto` is compacted.

        Say that `INCR k` is entry 5, and B compacts its log up to 7 and restarts. Without `rows`, B would forget that
        batch, and be the only replica to apply a copy that arrives as entry 12. A copy at entry 8 may have been refused
        before the rows were saved. B does not judge that entry again, so without `refused` it would apply that copy
        too.
        """
        rows = [
            (origin, incarnation, highest, seen.to_bytes(seen.bit_length() + 7 >> 3, "little"))
            for origin, (incarnation, highest, seen) in sorted(self._rows.items())
        ]
        return Decided(self.upto, sorted(self.refused), rows)

    def garbage_collect(self, index: int) -> None:
        """Drop the refused indices up to `index`. Those entries are compacted, and are never read again."""
        self.refused = {each for each in self.refused if each > index}

    def knows(self, name: BatchNumber) -> bool:
        """True if a batch of this name would have no effect after `upto`: it was decided, or comes too late."""
        incarnation, highest, seen = self._rows.get(name.origin, _NONE_SEEN)
        if name.incarnation != incarnation:
            return name.incarnation < incarnation
        below = highest - name.number
        return below >= self._numbers or (below >= 0 and bool(seen >> below & 1))

    def decide(self, payload: Payload) -> Payload:
        """Advance `upto` by one committed entry, and return its decision: `payload`, or NOP for a refused batch.

        Without the NOP, an `INCR` that was forwarded twice would count twice.
        """
        self.upto += 1
        if not isinstance(payload, Batch):
            return payload
        name = payload.name
        if self.knows(name):
            self.refused.add(self.upto)
            return NOP
        incarnation, highest, seen = self._rows.get(name.origin, _NONE_SEEN)
        if name.incarnation > incarnation:
            highest = name.number
            seen = 1
        elif name.number > highest:
            # A step beyond the window empties the window. `min` avoids shifting by an enormous number.
            seen = (seen << min(name.number - highest, self._numbers) | 1) & self._all
            highest = name.number
        else:
            seen |= 1 << highest - name.number
        self._rows[name.origin] = (name.incarnation, highest, seen)
        return payload

    def state(self) -> tuple[object, ...]:
        """Return the state for digests."""
        return self.decided()
