"""The known, unexecuted ids by the keys that they touch. The graph executor finds the edges of an id here.

A **key index** belongs to one key. It holds a **slot list** for each lane and mode: the slots of the ids that touch the
key in that mode, in order. A dependency vector means "up to here" in each lane, so the edges of an id are the front of
each slot list. Two key indexes are not for keys: one holds the ids that touch the whole state, one holds all ids.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final, NamedTuple

from epaxos.command import HEADER, READ, WHOLE, Batch
from epaxos.ids import InstanceId, ReplicaId, Vector
from epaxos.packing import walk

UNDECIDED: Final = 0
READY: Final = 1
"""Decided, and either queued for a walk or on the stack of the current walk."""
PARKED: Final = 2
"""Decided, and waiting in a wait list."""
EXECUTED: Final = 3

NOTHING: Final = -1
"""In place of a Tarjan index: no node."""


class Touch(NamedTuple):
    """The keys that a batch touches, in the order of its entries. Keys may repeat. Entries for the whole state only set
    the flags below."""

    keys: list[tuple[int, bool]]
    """(key hash, True if it is written)."""
    writes: bool
    whole_read: bool
    whole_write: bool


def touched(batch: Batch) -> Touch:
    """Return the keys that `batch` touches. Raises ProtocolError if it is not framed as a batch."""
    keys: list[tuple[int, bool]] = []
    only_read = True
    whole = [False, False]
    for hash_, _, _, _, flags in walk(batch.data, HEADER.size):
        read = bool(flags & READ)
        only_read &= read
        if flags & WHOLE:
            whole[read] = True
        else:
            keys.append((hash_, not read))
    return Touch(keys, not only_read, whole[True], whole[False])


class Node:
    """A vertex of the graph: one instance whose batch is known, and which has not executed."""

    __slots__ = (
        "announced",
        "deps",
        "hint",
        "id",
        "index",
        "lane",
        "low",
        "part",
        "slot",
        "stamp",
        "state",
        "step",
        "touch",
        "wait_list",
    )  # fmt: skip

    def __init__(self, id_: InstanceId, touch: Touch) -> None:
        self.id = id_
        self.lane = id_.lane
        self.slot = id_.slot
        self.touch = touch
        self.deps: Vector = ()
        self.state = UNDECIDED
        self.wait_list: WaitList | None = None
        """If the node is parked, the list that it waits in. If it is undecided, the list that waits for its
        decision."""
        self.announced = False
        """True if its key indexes know what it waits for (`KeyIndex.want`)."""
        self.stamp = 0
        """The number of the last walk that visited the node. The next four fields belong to that walk."""
        self.index = 0
        self.low = 0
        self.step = 0
        """The number of targets that the walk has finished."""
        self.part = 0
        """The number of slot lists of the current target that it has finished."""
        self.hint = 0
        """The target to begin with: the one at which the node was last blocked."""

    @property
    def targets(self) -> int:
        """The number of key indexes that may hold its edges: two for the whole state, and one for each key."""
        return 2 + len(self.touch.keys)


class WaitList:
    """Parked nodes that all reach one node, the owner, and so cannot execute before it.

    The owner waits for one event: its own decision, or a lane becoming known up to a slot. That event wakes the list.
    If the owner is then parked again, this list is merged into the owner's new list, as in union-find. So nodes at the
    end of a long chain are not walked again for each link of the chain.
    """

    __slots__ = ("into", "members", "owner", "parts", "woken")

    def __init__(self, owner: Node) -> None:
        self.owner = owner
        self.members: list[Node] = []
        """The nodes that were parked here. Some may have moved to another wait list since."""
        self.parts: list[WaitList] = []
        """The wait lists that were merged into this one."""
        self.into: WaitList | None = None
        self.woken = False

    def top(self) -> WaitList:
        """Return the list that this one was finally merged into, or itself."""
        wait_list = self
        while wait_list.into is not None:
            if wait_list.into.into is not None:
                wait_list.into = wait_list.into.into
            wait_list = wait_list.into
        return wait_list

    def put_into(self, other: WaitList) -> None:
        """Merge this wait list into `other`, without touching its members."""
        self.into = other
        other.parts.append(self)

    def all_members(self) -> list[Node]:
        """Return the members of this wait list and of all its parts."""
        wait_lists, found = [self], list[Node]()
        while wait_lists:
            wait_list = wait_lists.pop()
            wait_lists += wait_list.parts
            found += wait_list.members
        return found


class SlotList:
    """The ids of one key index, lane and mode, in the order of their slots."""

    __slots__ = ("head", "lane", "lows", "slots", "stamp", "want")

    def __init__(self, lane: ReplicaId) -> None:
        self.lane = lane
        self.slots: list[int] = []
        self.head = 0
        """The index of the first id. Entries before it are gone, so removing the first one is cheap."""
        self.want = 0
        """Parked nodes wait for every id in this list up to this slot. It never falls: nothing undecided can appear
        below an id that has executed."""
        self.stamp = 0
        """The walk that `lows` belongs to."""
        self.lows: list[int] = []
        """For each id that the walk has passed, from `head` on: the lowest index on the stack up to there."""

    def add(self, slot: int) -> bool:
        """Add a slot. Return False if it was there."""
        slots = self.slots
        if not slots or slots[-1] < slot:
            slots.append(slot)
            return True
        at = bisect_left(slots, slot, self.head)
        if at < len(slots) and slots[at] == slot:
            return False
        if at == self.head > 0:
            self.head -= 1
            slots[self.head] = slot
        else:
            slots.insert(at, slot)
        return True

    def remove(self, slot: int) -> bool:
        """Remove a slot. Return False if it was not there."""
        slots = self.slots
        at = bisect_left(slots, slot, self.head)
        if at == len(slots) or slots[at] != slot:
            return False
        if at > self.head:
            del slots[at]
            return True
        self.head += 1
        if 2 * self.head >= len(slots):
            del slots[: self.head]
            self.head = 0
        return True

    def raise_want(self, slot: int) -> list[int]:
        """Mark everything up to `slot` as wanted. Return the slots that were not wanted before."""
        if slot <= self.want:
            return []
        first = bisect_right(self.slots, self.want, self.head)
        self.want = slot
        return self.slots[first : bisect_right(self.slots, slot, first)]

    def has_under(self, slot: int) -> bool:
        """True if there is an id up to `slot`."""
        return self.head < len(self.slots) and self.slots[self.head] <= slot


class KeyIndex:
    """The known, unexecuted ids that touch one key. An id that reads and writes it counts as both."""

    __slots__ = ("readers", "slot_lists", "writers")

    def __init__(self, n: int) -> None:
        self.slot_lists = [SlotList(lane) for lane in (*range(n), *range(n))]
        """The writers of each lane, then the readers of each lane."""
        self.writers = 0
        self.readers = 0

    def conflicting(self, write: bool) -> list[SlotList]:
        """Return the slot lists that conflict with a write of the key, or with a read if `write` is false."""
        return self.slot_lists if write else self.slot_lists[: len(self.slot_lists) // 2]

    def has_conflict(self, write: bool) -> bool:
        """True if an id here conflicts with a write of the key, or with a read if `write` is false."""
        return self.writers > 0 or (write and self.readers > 0)

    def add(self, lane: ReplicaId, slot: int, write: bool) -> bool:
        """Add an id. Return True if a decided id waits for it."""
        slot_list = self.slot_lists[lane if write else len(self.slot_lists) // 2 + lane]
        if write:
            self.writers += slot_list.add(slot)
        else:
            self.readers += slot_list.add(slot)
        return slot <= slot_list.want

    def remove(self, lane: ReplicaId, slot: int) -> None:
        """Remove an id if it is here."""
        self.writers -= self.slot_lists[lane].remove(slot)
        self.readers -= self.slot_lists[len(self.slot_lists) // 2 + lane].remove(slot)

    def want(self, deps: Vector, write: bool) -> list[tuple[ReplicaId, int]]:
        """Mark what a waiting writer or reader depends on. Return the (lane, slot) pairs that nothing waited for
        before."""
        slot_lists = self.conflicting(write)
        return [
            (slot_list.lane, slot) for slot_list in slot_lists for slot in slot_list.raise_want(deps[slot_list.lane])
        ]

    def has_under(self, deps: Vector, write: bool) -> bool:
        """Like `has_conflict`, but only the ids under `deps` count."""
        return any(slot_list.has_under(deps[slot_list.lane]) for slot_list in self.conflicting(write))
