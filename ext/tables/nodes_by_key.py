"""The nodes that share one key. The executor finds the edges of a node here.

A **key index** belongs to one key. It holds a **slot list** for each lane and mode: the nodes that touch the key in
that mode, in the order of their slots. A dependency vector means "up to here" in each lane, so the edges of a node are
the front of each slot list.
"""

import cython

from epaxos.ids import Vector

if not cython.compiled:
    from epaxos._ext.raw import ssize, u64
    from epaxos._ext.tables.nodes import Node


@cython.final
@cython.cclass
class SlotList:
    """The nodes of one key index, lane and mode, in the order of their slots."""

    lane: ssize
    nodes: list[Node]
    head: ssize  # the position of the first node. Those before it are gone, so removing the first one is cheap
    stamp: u64  # the walk that `lows` belongs to
    lows: list[int]  # for each node that the walk has passed, from `head` on: the lowest index on the stack up to there

    def __init__(self, lane: ssize) -> None:
        self.lane = lane
        self.nodes = []
        self.head = 0
        self.stamp = 0
        self.lows = []

    @cython.cfunc
    @cython.exceptval(-1)
    def end_of(self, slot: u64) -> ssize:
        """Return the position after the last node up to `slot`, by a binary search."""
        first = self.head
        end = len(self.nodes)
        if first < end and self.nodes[end - 1].slot <= slot:
            return end
        while first < end:
            middle = (first + end) // 2
            if self.nodes[middle].slot <= slot:
                first = middle + 1
            else:
                end = middle
        return first

    @cython.cfunc
    @cython.exceptval(-1)
    def add(self, node: Node) -> cython.bint:
        """Add a node. Return False if it was there."""
        at = self.end_of(node.slot)
        if at > self.head and self.nodes[at - 1] is node:
            return False
        if at == self.head > 0:
            self.head -= 1
            self.nodes[self.head] = node
        else:
            self.nodes.insert(at, node)
        return True

    @cython.cfunc
    @cython.exceptval(-1)
    def remove(self, node: Node) -> cython.bint:
        """Remove a node. Return False if it was not there."""
        at = self.end_of(node.slot) - 1
        if at < self.head or self.nodes[at] is not node:
            return False
        if at > self.head:
            del self.nodes[at]
            return True
        self.head += 1
        if 2 * self.head >= len(self.nodes):
            del self.nodes[: self.head]
            self.head = 0
        return True


@cython.final
@cython.cclass
class KeyIndex:
    """The known, unexecuted nodes that touch one key. A node that reads and writes it counts as both."""

    writers: ssize
    readers: ssize
    slot_lists: list[SlotList | None]  # the writers of each lane, then the readers. Each is made on first use
    _n: ssize
    # For each slot list: parked nodes wait for every node in it up to this slot. The slot never falls, since nothing
    # undecided can appear below a node that has executed.
    _wants: list[int]

    def __init__(self, n: ssize) -> None:
        self.writers = 0
        self.readers = 0
        self.slot_lists = [None] * (2 * n)
        self._n = n
        self._wants = [0] * (2 * n)

    @cython.cfunc
    @cython.exceptval(check=False)
    def conflicting(self, write: cython.bint) -> ssize:
        """Return how many of the first slot lists conflict with a write of the key, or with a read."""
        return 2 * self._n if write else self._n

    @cython.cfunc
    @cython.exceptval(check=False)
    def has_conflict(self, write: cython.bint) -> cython.bint:
        """True if a node here conflicts with a write of the key, or with a read if `write` is false."""
        return self.writers > 0 or (write and self.readers > 0)

    @cython.cfunc
    @cython.exceptval(-1)
    def has_under(self, deps: Vector, write: cython.bint) -> cython.bint:
        """Like `has_conflict`, but only the nodes under `deps` count."""
        for part in range(self.conflicting(write)):
            slot_list: SlotList | None = self.slot_lists[part]
            if slot_list is not None and slot_list.end_of(deps[slot_list.lane]) > slot_list.head:
                return True
        return False

    @cython.cfunc
    @cython.exceptval(-1)
    def add(self, node: Node, write: cython.bint) -> cython.bint:
        """Add a node. Return True if a parked node waits for it."""
        part = node.lane if write else self._n + node.lane
        slot_list: SlotList | None = self.slot_lists[part]
        if slot_list is None:
            slot_list = self.slot_lists[part] = SlotList(node.lane)
        if write:
            self.writers += slot_list.add(node)
        else:
            self.readers += slot_list.add(node)
        want: u64 = self._wants[part]
        return node.slot <= want

    @cython.cfunc
    def remove(self, node: Node) -> None:
        """Remove a node if it is here."""
        writers: SlotList | None = self.slot_lists[node.lane]
        if writers is not None:
            self.writers -= writers.remove(node)
        readers: SlotList | None = self.slot_lists[self._n + node.lane]
        if readers is not None:
            self.readers -= readers.remove(node)

    @cython.cfunc
    def want(self, deps: Vector, write: cython.bint) -> list[Node]:
        """Mark what a parked writer or reader depends on. Return the nodes that nothing waited for before."""
        found: list[Node] = []
        for part in range(self.conflicting(write)):
            before: u64 = self._wants[part]
            slot: u64 = deps[part % self._n]
            if slot > before:
                self._wants[part] = slot
                slot_list: SlotList | None = self.slot_lists[part]
                if slot_list is not None:
                    found += slot_list.nodes[slot_list.end_of(before) : slot_list.end_of(slot)]
        return found
