"""The executor of EPaxos: it runs the strongly connected components of the dependency graph, dependencies first.

**Edges** (rule D4). An id is *under* a dependency vector if its slot is at most the vector's slot for its lane. A
decided id has an edge to every known, unexecuted id under its vector that conflicts with it. It waits for every id
under its vector whose batch is unknown, since that batch might conflict. A decided NOP has no edges in either
direction, and executes at once.

**Order.** Tarjan's algorithm runs on the decided ids, and one run of it is a *walk*. A component executes as a unit,
with its ids sorted. Everything that an executed id depends on has executed too, so a component never changes once it
may execute. The order of conflicting ids therefore depends on the decisions alone.

**Waiting.** Nothing polls. A walk that meets an unknown or undecided id is abandoned. All ids on Tarjan's stack reach
that id, so they are *parked* in one wait list (`key_index.py`), which is woken when the id arrives. A walk that meets a
parked id parks in that id's wait list. A wait list always waits for an outside event, and never for a parked id, so
waits cannot form a cycle.

**Cost.** The edges of an id into one slot list (`key_index.py`) are a prefix of that list. A walk scans each slot list
once, and caches the lowest Tarjan index of every prefix, which is all that the algorithm needs. So a walk costs the ids
it visits times their keys and lanes, however many edges there are. An id without conflicts costs one pass over its
keys.

`ext/scc.pyx` is the compiled twin of this module, and uses the same names.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from heapq import heappop, heappush

from epaxos.accel import choose
from epaxos.command import CONT, READ, WHOLE, Batch, Nop, Payload
from epaxos.execution.interface import GAPS_MAX, SccIds
from epaxos.execution.key_index import (
    EXECUTED,
    NOTHING,
    PARKED,
    READY,
    UNDECIDED,
    KeyIndex,
    Node,
    SlotList,
    Touch,
    WaitList,
    touched,
)
from epaxos.ids import MAX_SLOT, Frontier, InstanceId, ReplicaId, Vector, Watermarks
from epaxos.packing import walk
from epaxos.protocols.interface import Order

Sole = tuple[Node, bool]
"""The only node that touches a key, and whether it writes the key. Most keys need only this, and no key index."""


class PyGraphExecutor:
    """The pure-Python `Executor` for one epoch with `n` lanes. `GraphExecutor` is the compiled twin if that is built.

    `decide` validates all decisions before it takes any. It raises ValueError for an id outside the lanes or the epoch,
    and for dependencies that are not a vector of `n` slots.
    """

    def __init__(self, n: int) -> None:
        """Begin with nothing known or executed. `n` must be at least 1."""
        self._n = n
        self._executed = Watermarks(n)
        self._known = [0] * n
        """For each lane, the slot up to which every instance has executed or has a batch that is known here."""
        self._nodes: list[dict[int, Node]] = [{} for _ in range(n)]
        self._keys: dict[int, Sole | KeyIndex] = {}
        self._whole = KeyIndex(n)
        """The nodes that touch the whole state instead of single keys."""
        self._all = KeyIndex(n)
        """All nodes. A node counts as a writer here if it writes anything."""
        self._waiting = 0
        self._begun = False

        self._ready: list[tuple[Node, WaitList | None]] = []
        """The nodes from which `_drain` must search the graph, each with the list of nodes that waited for it, if
        any."""
        self._wait_lists: list[dict[int, list[WaitList]]] = [{} for _ in range(n)]
        """For each lane: slot -> the lists of blocked nodes to wake once all batches up to that slot are known."""
        self._awaited_slots: list[list[int]] = [[] for _ in range(n)]
        """For each lane, the keys of its `_wait_lists` dict, as a min-heap."""

        self._reach = [0] * n
        """For each lane, the highest slot that any blocked node has ever depended on.

        `missing` reports the ids up to that slot whose batches are unknown.
        """
        self._gaps: list[set[int]] = [set() for _ in range(n)]
        """For each lane, the slots up to `_seen` whose batches this replica does not know yet."""
        self._seen = [0] * n
        """For each lane, the slot up to which `_gap` has searched for slots whose batches are unknown."""
        self._wanted: set[InstanceId] = set()
        """The undecided ids whose batch is known, and whose decision some blocked node waits for."""
        self._missing: tuple[InstanceId, ...] | None = ()
        """The cached result of `missing`, or None if it must be computed again."""

        self._stamp = 0
        """The number of the current graph search. A node or slot list with an older stamp is unvisited."""
        self._path: list[Node] = []
        """The depth-first path from the root to the current node. It replaces the call stack of a recursive search."""
        self._stack: list[Node] = []
        """Tarjan's stack: the visited nodes whose component is still open."""
        self._visited: list[Node] = []
        """The nodes that the current run of Tarjan's algorithm has visited, by Tarjan index."""
        self._closed: list[Node] = []
        """The nodes of the components that the current graph search has completed.

        They stay in the key indexes until the search ends.
        """

    # -------------------------------------------------------------------------- the methods of the `Executor` interface

    def learn(self, id_: InstanceId, batch: Batch) -> None:
        """Record which keys an undecided instance touches. Does nothing if the instance is already known."""
        lane, slot = self._executed.place(id_)
        if self._executed.has(lane, slot) or slot in self._nodes[lane]:
            return
        self._add(Node(id_, touched(batch)))

    def decide(self, decisions: Sequence[tuple[InstanceId, Payload, Order]]) -> list[SccIds]:
        """Take (id, payload, deps) triples. Return the components that may execute now, in order."""
        places = [self._executed.place(id_) for id_, _, _ in decisions]
        vectors = [self._check_vector(order) for _, _, order in decisions]
        self._begun = True
        sccs: list[SccIds] = []
        for (id_, payload, _), (lane, slot), deps in zip(decisions, places, vectors, strict=True):
            node = self._nodes[lane].get(slot)
            if self._executed.has(lane, slot) or (node is not None and node.state != UNDECIDED):
                continue
            if isinstance(payload, Nop):
                self._execute(id_, node)
                sccs.append([id_])
            elif self._take_decision(id_, payload, deps, node):
                sccs.append([id_])
        self._drain(sccs)
        return sccs

    def resume(self, frontier: Frontier) -> None:
        """Mark all ids in `frontier` as executed before a restart.

        Raises ValueError after `restore` or `decide`, and for a frontier with another number of lanes.
        """
        if self._begun or self._executed.count():
            raise ValueError("resumed after the first restored id or decision")
        self._executed.restore(frontier)
        for lane, (low, nodes) in enumerate(zip(self._executed.low, self._nodes, strict=True)):
            for node in [node for slot, node in nodes.items() if self._executed.has(lane, slot)]:
                self._remove(node)
            self._known[lane] = low
            if low + 1 in nodes:
                self._became_known(lane, low + 1)

    def restore(self, ids: Iterable[InstanceId]) -> None:
        """Mark `ids` as executed before a restart. Raises ValueError after the first `decide`."""
        if self._begun:
            raise ValueError("restored after the first decision")
        for id_ in ids:
            lane, slot = self._executed.place(id_)
            if not self._executed.has(lane, slot):
                self._execute(id_, self._nodes[lane].get(slot))

    def executed(self) -> Frontier:
        """Return the ids that have executed, including those from before a restart."""
        return self._executed.frontier()

    def missing(self) -> tuple[InstanceId, ...]:
        """Return the ids that block execution because their batch or decision is missing here, sorted.

        Of the ids whose batch is unknown, only the `GAPS_MAX` lowest of each lane are reported.
        """
        if self._missing is None:
            epoch = self._executed.epoch
            unknown = {InstanceId(epoch, slot, lane) for lane in range(self._n) for slot in self._gap(lane)}
            self._missing = tuple(sorted(unknown | self._wanted))
        return self._missing

    def waiting(self) -> int:
        """Return the number of instances that are decided and not executed."""
        return self._waiting

    def reached(self, order: Order, batch: Batch) -> bool:
        """True if a read of `batch` may run at the position `order`, a vector with one slot for each lane.

        The batches of all instances up to those slots must be known, and those that conflict with `batch` must have
        executed.
        """
        vector = self._check_vector(order)
        if self._first_unknown(vector) is not None:
            return False
        for there, write in self._targets(touched(batch)):
            if isinstance(there, KeyIndex):
                if there.has_under(vector, write):
                    return False
            elif (write or there[1]) and there[0].slot <= vector[there[0].lane]:
                return False
        return True

    def contended(self, packed: bytes) -> bytes:
        """Return a byte for each command in `packed`: 1 if it conflicts with a known, unexecuted instance, else 0."""
        flags_of: list[int] = []
        for hash_, _, _, _, flags in walk(packed):
            write = not flags & READ
            there = self._all if flags & WHOLE else self._keys.get(hash_)
            hit = self._whole.has_conflict(write) or self._conflicts(there, write, None)
            if flags & CONT and flags_of:
                flags_of[-1] |= hit
            else:
                flags_of.append(hit)
        return bytes(flags_of)

    # ------------------------------------------------------------------------------ recording new batches and decisions

    def _check_vector(self, order: Order) -> Vector:
        """Return `order` if it is a vector of `n` slots. Raises ValueError otherwise."""
        if not isinstance(order, tuple) or len(order) != self._n or min(order) < 0 or max(order) > MAX_SLOT:
            raise ValueError(f"{order} is not a vector of {self._n} slots")
        return order

    def _take_decision(self, id_: InstanceId, batch: Batch, deps: Vector, node: Node | None) -> bool:
        """Record a decided batch. Return True if it conflicts with nothing, and so executed without a graph search."""
        alone = self._first_unknown(deps) is None
        if node is None:
            touch = touched(batch)
            if alone and not self._may_conflict(touch, None):
                self._execute(id_, None)
                return True
            node = Node(id_, touch)
            node.state = READY
            self._add(node)
            self._ready.append((node, None))
        elif alone and not self._may_conflict(node.touch, node):
            self._execute(id_, node)
            return True
        else:
            self._settle(node, READY)
        node.deps = deps
        self._waiting += 1
        return False

    def _execute(self, id_: InstanceId, node: Node | None) -> None:
        """Mark `id_` as executed without searching the graph. `node` is None if the instance never had a graph node."""
        lane, slot = id_.lane, id_.slot
        if node is not None:
            self._settle(node, EXECUTED)
            self._remove(node)
        self._executed.add(lane, slot)
        self._became_known(lane, slot)

    def _settle(self, node: Node, state: int) -> None:
        """Move an undecided node to READY or EXECUTED, and wake the nodes that waited for its decision."""
        node.state = state
        if node.id in self._wanted:
            self._wanted.remove(node.id)
            self._missing = None
        self._wake(node, node.wait_list)

    def _add(self, node: Node) -> None:
        """Store a new node, and index it under every key that it touches."""
        lane, slot, touch = node.lane, node.slot, node.touch
        self._nodes[lane][slot] = node
        wanted = self._all.add(lane, slot, touch.writes)
        if touch.whole_write or touch.whole_read:
            wanted |= self._whole.add(lane, slot, touch.whole_write)
        for hash_, write in touch.keys:
            there = self._keys.get(hash_)
            if there is None:
                self._keys[hash_] = (node, write)
            elif isinstance(there, KeyIndex):
                wanted |= there.add(lane, slot, write)
            elif there[0] is node:
                self._keys[hash_] = (node, write or there[1])
            else:
                wanted |= self._promote_to_index(hash_, there).add(lane, slot, write)
        if wanted and node.state == UNDECIDED:
            self._want(lane, slot)
        self._became_known(lane, slot)

    def _promote_to_index(self, hash_: int, sole: Sole) -> KeyIndex:
        """Give a key its own key index, because a second node now touches it. The first node moves into the index."""
        node, write = sole
        key_index = self._keys[hash_] = KeyIndex(self._n)
        key_index.add(node.lane, node.slot, write)
        if node.announced:
            key_index.want(node.deps, write)
        return key_index

    def _remove(self, node: Node) -> None:
        """Forget an executed node: remove it from `_nodes` and from all key indexes."""
        lane, slot, touch = node.lane, node.slot, node.touch
        del self._nodes[lane][slot]
        self._all.remove(lane, slot)
        if touch.whole_write or touch.whole_read:
            self._whole.remove(lane, slot)
        for hash_, _ in touch.keys:
            there = self._keys.get(hash_)
            if isinstance(there, KeyIndex):
                there.remove(lane, slot)
                if there.writers or there.readers:
                    continue
            self._keys.pop(hash_, None)

    def _became_known(self, lane: ReplicaId, slot: int) -> None:
        """Record that a slot's batch is now known or executed.

        If that closes a gap in the lane, wake the nodes that waited for all batches up to some slot to be known.
        """
        if slot in self._gaps[lane]:
            self._gaps[lane].remove(slot)
            self._missing = None
        known = self._known[lane]
        if slot != known + 1:
            return
        while slot in self._nodes[lane] or self._executed.has(lane, slot):
            known, slot = slot, slot + 1
        self._known[lane] = known
        slots = self._awaited_slots[lane]
        while slots and slots[0] <= known:
            for wait_list in self._wait_lists[lane].pop(heappop(slots)):
                wait_list.owner.state = READY
                self._wake(wait_list.owner, wait_list)

    def _first_unknown(self, vector: Vector) -> ReplicaId | None:
        """Return the first lane in which `vector` covers a slot whose batch is unknown, or None if no lane has one."""
        for lane, (slot, known) in enumerate(zip(vector, self._known, strict=True)):
            if slot > known:
                return lane
        return None

    def _target(self, touch: Touch, at: int) -> tuple[Sole | KeyIndex | None, bool]:
        """Return target number `at` of a batch, and whether the batch counts as a writer there.

        A *target* is an index that may hold conflicting nodes. Number 0 has those that touch the whole state, number 1
        has all nodes, and each further one has the nodes of one key of the batch.
        """
        if at == 0:
            return self._whole, touch.writes
        if at == 1:
            return (self._all if touch.whole_write or touch.whole_read else None), touch.whole_write
        hash_, write = touch.keys[at - 2]
        return self._keys.get(hash_), write

    def _targets(self, touch: Touch) -> Iterator[tuple[Sole | KeyIndex, bool]]:
        """Yield each place that holds nodes which may conflict with a batch, and whether the batch writes there."""
        for at in range(2 + len(touch.keys)):
            there, write = self._target(touch, at)
            if there is not None:
                yield there, write

    def _may_conflict(self, touch: Touch, me: Node | None) -> bool:
        """True if the batch may conflict with a known, unexecuted instance. False means that it certainly does not.

        `me` is the batch's own node if that is indexed already. Only then can True be a false alarm.
        """
        if (touch.whole_write or touch.whole_read) and (me is not None or self._all.has_conflict(touch.whole_write)):
            return True
        return self._whole.has_conflict(touch.writes) or any(
            self._conflicts(self._keys.get(hash_), write, me) for hash_, write in touch.keys
        )

    @staticmethod
    def _conflicts(there: Sole | KeyIndex | None, write: bool, me: Node | None) -> bool:
        """True if a write of a key (or a read, without `write`) may conflict with a node in `there` other than `me`."""
        if there is None:
            return False
        if isinstance(there, KeyIndex):
            return there.has_conflict(write) if me is None else there.writers + there.readers > 1
        return there[0] is not me and (write or there[1])

    # ---------------------------------------------------------------------------- nodes that wait for missing instances

    def _want(self, lane: ReplicaId, slot: int) -> None:
        """Record that a blocked node depends on this slot, so that `missing` reports the slot while it is undecided."""
        node = self._nodes[lane][slot]
        if node.state == UNDECIDED:
            self._wanted.add(node.id)
            self._missing = None

    def _gap(self, lane: ReplicaId) -> set[int]:
        """Return the lowest slots of `lane` whose batches are unknown and block other nodes, at most `GAPS_MAX`."""
        gaps, seen = self._gaps[lane], max(self._seen[lane], self._known[lane])
        while seen < self._reach[lane] and len(gaps) < GAPS_MAX:
            seen += 1
            if seen not in self._nodes[lane] and not self._executed.has(lane, seen):
                gaps.add(seen)
        self._seen[lane] = seen
        return gaps

    def _announce(self, node: Node) -> None:
        """Record which ids a node waits for when it is first blocked, so that `missing` reports those ids."""
        node.announced = True
        for lane, slot in enumerate(node.deps):
            if slot > self._reach[lane]:
                self._reach[lane] = slot
                self._missing = None
        for there, write in self._targets(node.touch):
            if isinstance(there, KeyIndex):
                for lane, slot in there.want(node.deps, write):
                    self._want(lane, slot)

    def _park(self, wait_list: WaitList) -> None:
        """Abandon the blocked graph search: put every node on Tarjan's stack into `wait_list`, to be retried later."""
        for node in self._stack:
            node.state = PARKED
            node.wait_list = wait_list
            node.hint = (node.hint + node.step) % node.targets
            if not node.announced:
                self._announce(node)
        wait_list.members += self._stack

    def _wake(self, node: Node, wait_list: WaitList | None) -> None:
        """Queue `node`, so that `_drain` tries to execute it. `wait_list` has the nodes that waited for it, if any."""
        node.wait_list = None
        if wait_list is not None:
            wait_list.woken = True
        self._ready.append((node, wait_list))

    def _drain(self, sccs: list[SccIds]) -> None:
        """Search the graph from every node in `_ready`, even those queued meanwhile. Add finished SCCs to `sccs`."""
        for node, wait_list in self._ready:
            if node.state == READY:
                self._walk(node, sccs)
            if wait_list is None:
                continue
            if node.state == PARKED and node.wait_list is not None:
                wait_list.put_into(node.wait_list.top())
                continue
            for other in wait_list.all_members():
                if other.state == PARKED and other.wait_list is not None and other.wait_list.top() is wait_list:
                    other.state = READY
                    self._wake(other, None)
        self._ready.clear()

    @staticmethod
    def _blocking_wait_list(node: Node) -> WaitList | None:
        """Return the wait list to join if `node` blocks the graph search, or None if the search may visit the node."""
        if node.state == UNDECIDED and node.wait_list is None:
            node.wait_list = WaitList(node)
        wait_list = None if node.wait_list is None else node.wait_list.top()
        return None if wait_list is None or wait_list.woken else wait_list

    # ----------------------------------------------------------------------------------------------- Tarjan's algorithm

    def _walk(self, root: Node, sccs: list[SccIds]) -> None:
        """Run Tarjan's algorithm from `root`, and append each completed component to `sccs`.

        If the search meets an unknown or undecided instance, the nodes still on the stack go into a wait list.
        """
        self._stamp += 1
        wait_list = self._enter(root)
        while wait_list is None and self._path:
            node = self._path[-1]
            found = self._next_dependency(node)
            if found is None:
                self._leave(node, sccs)
            else:
                wait_list = self._blocking_wait_list(found) or self._enter(found)
        if wait_list is not None:
            self._park(wait_list)
        for node in self._closed:
            self._remove(node)
            self._executed.add(node.lane, node.slot)
        for trail in (self._path, self._stack, self._visited, self._closed):
            trail.clear()

    def _enter(self, node: Node) -> WaitList | None:
        """Visit `node`, and push it on Tarjan's stack.

        If the node depends on an instance whose batch is unknown, return a new wait list in which the search must wait
        for that batch. Otherwise return None.
        """
        node.state = READY
        node.wait_list = None
        node.stamp = self._stamp
        node.index = node.low = len(self._visited)
        node.step = node.part = 0
        self._visited.append(node)
        self._stack.append(node)
        self._path.append(node)
        lane = self._first_unknown(node.deps)
        if lane is None:
            return None
        slot, wait_list = node.deps[lane], WaitList(node)
        if slot not in self._wait_lists[lane]:
            self._wait_lists[lane][slot] = []
            heappush(self._awaited_slots[lane], slot)
        self._wait_lists[lane][slot].append(wait_list)
        return wait_list

    def _next_dependency(self, node: Node) -> Node | None:
        """Return the next dependency of `node` that the current graph search has not visited, or None."""
        targets = node.targets
        while node.step < targets:
            there, write = self._target(node.touch, (node.hint + node.step) % targets)
            if isinstance(there, KeyIndex) and there.has_conflict(write):
                slot_lists = there.conflicting(write)
                while node.part < len(slot_lists):
                    found = self._scan(slot_lists[node.part], node)
                    if found is not None:
                        return found
                    node.part += 1
            node.step += 1
            node.part = 0
        return None

    def _scan(self, slot_list: SlotList, node: Node) -> Node | None:
        """Follow the edges from `node` into `slot_list`, and return the first node that this search has not visited.

        Return None if all were visited, after lowering `node.low` to the lowest index among those still on the stack.
        """
        if slot_list.head == len(slot_list.slots):
            return None
        if slot_list.stamp != self._stamp:
            slot_list.stamp, slot_list.lows = self._stamp, []
        lows, slots, bound = slot_list.lows, slot_list.slots, node.deps[slot_list.lane]
        at = slot_list.head + len(lows)
        while at < len(slots) and slots[at] <= bound:
            found = self._nodes[slot_list.lane][slots[at]]
            if found.state != EXECUTED and (found.state != READY or found.stamp != self._stamp):
                return found
            low = self._on_stack(lows[-1]) if lows else NOTHING
            if found.state == READY and (low == NOTHING or found.index < low):
                low = found.index
            lows.append(low)
            at += 1
        last = bisect_right(slots, bound, slot_list.head, at) - slot_list.head - 1
        low = self._on_stack(lows[last]) if last >= 0 else NOTHING
        if low != NOTHING and low < node.low:
            node.low = low
        return None

    def _on_stack(self, low: int) -> int:
        """Return the Tarjan index `low` if its node is still on the stack, else NOTHING.

        Higher indices leave the stack first. So if `low` is the lowest index of a group of nodes, and its node has left
        the stack, then the whole group has left it.
        """
        return low if low != NOTHING and self._visited[low].state == READY else NOTHING

    def _leave(self, node: Node, sccs: list[SccIds]) -> None:
        """Finish `node`, whose dependencies have all been visited.

        If the node is the root of a component, pop that component from the stack and append its sorted ids to `sccs`.
        """
        self._path.pop()
        if self._path and node.low < self._path[-1].low:
            self._path[-1].low = node.low
        if node.low < node.index:
            return
        component: list[Node] = []
        while not component or component[-1] is not node:
            component.append(self._stack.pop())
            component[-1].state = EXECUTED
        self._waiting -= len(component)
        self._closed += component
        sccs.append(sorted(member.id for member in component))


GraphExecutor = choose("scc", "GraphExecutor", PyGraphExecutor)
