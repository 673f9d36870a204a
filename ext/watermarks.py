"""The sets of decided and of executed ids. Every instance passes through several of them."""

import cython

from epaxos.ids import MAX_SLOT, Frontier, InstanceId, ReplicaId

if cython.compiled:
    from cython.cimports.epaxos._ext.raw import unnamed
else:
    from epaxos._ext.raw import unnamed


@cython.final
@cython.cclass
class Watermarks:
    """A growing set of ids of one epoch, which is dense in each lane but for the last few slots."""

    epoch = cython.declare(cython.longlong, visibility="readonly")
    low: list[int] = cython.declare(list, visibility="readonly")  # by lane: all slots up to this one are in the set
    _beyond: list[set[int]]
    _bound: cython.bint

    def __init__(self, n: int) -> None:
        """An empty set for `n` lanes. ValueError for none."""
        if n < 1:
            raise ValueError(f"{n} lanes")
        self.epoch = 0
        self.low = [0] * n
        self._beyond = [set() for _ in range(n)]
        self._bound = False

    def __contains__(self, id_: InstanceId) -> bool:
        _, slot, lane = unnamed(id_)
        return self.has(lane, slot)

    @cython.ccall
    @cython.exceptval(-1)
    def has(self, lane: cython.Py_ssize_t, slot: int) -> cython.bint:
        """True if that slot is in the set."""
        return slot <= self.low[lane] or slot in self._beyond[lane]

    @cython.ccall
    def admit(self, id_: InstanceId) -> None:
        """Check that an id may be in the set. The first such id sets the epoch.

        Raises ValueError for another epoch, for a lane that does not exist, and for a slot out of range.
        """
        epoch, slot, lane = unnamed(id_)
        if not 0 <= lane < len(self.low) or not 1 <= slot <= MAX_SLOT:
            raise ValueError(f"{id_} has no place in {len(self.low)} lanes")
        if self._bound and epoch != self.epoch:
            raise ValueError(f"{id_} is not of epoch {self.epoch}")
        self.epoch = epoch
        self._bound = True

    @cython.ccall
    def add(self, lane: cython.Py_ssize_t, slot: int) -> None:
        """Put a slot into the set. Idempotent."""
        low = self.low[lane]
        beyond = self._beyond[lane]
        if slot != low + 1:
            if slot > low:
                beyond.add(slot)
            return
        while beyond and slot + 1 in beyond:
            slot += 1
            beyond.remove(slot)
        self.low[lane] = slot

    def restore(self, frontier: Frontier) -> None:
        """Become the set that `frontier` describes.

        Raises ValueError for a watermark of another shape, and for ids that have no place here.
        """
        low = frontier.watermark
        if len(low) != len(self.low) or min(low) < 0 or max(low) > MAX_SLOT:
            raise ValueError(f"{low} is not a vector of {len(self.low)} slots")
        for id_ in frontier.beyond:
            self.admit(id_)
        self.low = list(low)
        self._beyond = [set() for _ in low]
        for id_ in frontier.beyond:
            self.add(id_.lane, id_.slot)

    def frontier(self) -> Frontier:
        """Return the set as a value."""
        beyond = [InstanceId(self.epoch, slot, lane) for lane, slots in enumerate(self._beyond) for slot in slots]
        return Frontier(tuple(self.low), frozenset(beyond))

    def count(self) -> int:
        """Return the number of ids in the set."""
        return sum(self.low) + sum(map(len, self._beyond))

    def copy(self) -> Watermarks:
        """Return the same set, to grow on its own."""
        clone: Watermarks = Watermarks(len(self.low))
        clone.epoch = self.epoch
        clone.low = self.low[:]
        clone._bound = self._bound
        clone._beyond = [beyond.copy() for beyond in self._beyond]
        return clone

    def lacks(self, lane: ReplicaId, last: int) -> int:
        """Return how many slots of `lane` up to `last` are missing. No slot above `last` may be in the set."""
        return last - self.low[lane] - len(self._beyond[lane])

    def gaps(self, lane: ReplicaId, last: int, most: int) -> list[tuple[int, int]]:
        """Return the missing slots of `lane` up to `last`, as at most `most` ranges (first, last)."""
        ranges: list[tuple[int, int]] = []
        first = self.low[lane] + 1
        for slot in sorted([slot for slot in self._beyond[lane] if slot <= last]):
            if slot > first:
                ranges.append((first, slot - 1))
                if len(ranges) == most:
                    return ranges
            first = slot + 1
        if first <= last:
            ranges.append((first, last))
        return ranges

    def state(self) -> tuple[object, ...]:
        """Return the set as plain values with a stable order, for digests."""
        return tuple(self.low), tuple([tuple(sorted(beyond)) for beyond in self._beyond])
