"""The vertices of the executor's graph, and the lists in which they wait."""

import cython

from epaxos.ids import InstanceId, Vector

if not cython.compiled:
    from epaxos._ext.raw import ssize, u64
    from epaxos._ext.tables.touch import Touch

UNDECIDED = cython.declare(ssize, 0)
READY = cython.declare(ssize, 1)
"""Decided, and either queued for a walk or on the stack of the current walk."""
PARKED = cython.declare(ssize, 2)
"""Decided, and waiting in a wait list."""
EXECUTED = cython.declare(ssize, 3)


@cython.final
@cython.cclass
class Node:
    """A vertex of the graph: one instance whose batch is known, and which has not executed."""

    id: InstanceId
    lane: ssize
    slot: u64
    touch: Touch
    deps: Vector
    state: ssize
    wait_list: WaitList | None  # if it is parked, the list that it waits in; if undecided, the list that waits for it
    announced: cython.bint  # its key indexes know what it waits for (`KeyIndex.want`)
    handle: ssize  # its number in the hash table of `Unexecuted`
    shared: bytearray | None  # a Bloom filter of its keys that are in a key index, with a byte for each entry

    stamp: u64  # the number of the last walk that visited the node. The next four fields belong to that walk
    index: ssize  # Tarjan's index: the order of the visit
    low: ssize  # Tarjan's low-link: the lowest index on the stack that the node is known to reach
    step: ssize  # the number of targets that the walk has finished
    part: ssize  # the number of slot lists of the current target that it has finished
    hint: ssize  # the target to begin with: the one at which the node was last blocked

    def __init__(self, id_: InstanceId, touch: Touch) -> None:
        self.id = id_
        self.lane = id_.lane
        self.slot = id_.slot
        self.touch = touch
        self.deps = ()
        self.state = UNDECIDED
        self.wait_list = None
        self.announced = False
        self.shared = None
        self.stamp = 0
        self.handle = self.index = self.low = self.step = self.part = self.hint = 0

    @cython.cfunc
    def share(self, key: u64) -> None:
        """Note that one of the node's keys is in a key index."""
        if self.shared is None:
            self.shared = bytearray(self.touch.count)
        self.shared[self._place(key)] = 1

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def may_share(self, key: u64) -> cython.bint:
        """False if a key of the node is certainly in no key index, so that a walk need not look it up."""
        return self.shared is not None and self.shared[self._place(key)] != 0

    @cython.cfunc
    @cython.exceptval(check=False)
    def _place(self, key: u64) -> ssize:
        return (key & 0xFFFF) * self.touch.count >> 16


@cython.final
@cython.cclass
class WaitList:
    """Parked nodes that all reach one node, the owner, and so cannot execute before it.

    The owner waits for one event: its own decision, or a lane becoming known up to a slot. That event wakes the list.
    If the owner is then parked again, this list is merged into the owner's new list, as in union-find. So nodes at the
    end of a long chain are not walked again for each link of the chain.
    """

    owner: Node
    members: list[Node]  # the nodes that were parked here. Some may have moved to another wait list since
    parts: list[WaitList]  # the wait lists that were merged into this one
    into: WaitList | None
    woken: cython.bint

    def __init__(self, owner: Node) -> None:
        self.owner = owner
        self.members = []
        self.parts = []
        self.into = None
        self.woken = False

    @cython.cfunc
    def top(self) -> WaitList:
        """Return the list that this one was finally merged into, or itself."""
        wait_list = self
        while wait_list.into is not None:
            if wait_list.into.into is not None:
                wait_list.into = wait_list.into.into
            wait_list = wait_list.into
        return wait_list

    @cython.cfunc
    def put_into(self, other: WaitList) -> None:
        """Merge this wait list into `other`, without touching its members."""
        self.into = other
        other.parts.append(self)

    @cython.cfunc
    def all_members(self) -> list[Node]:
        """Return the members of this wait list and of all its parts."""
        wait_lists: list[WaitList] = [self]
        found: list[Node] = []
        while wait_lists:
            wait_list: WaitList = wait_lists.pop()
            wait_lists += wait_list.parts
            found += wait_list.members
        return found
