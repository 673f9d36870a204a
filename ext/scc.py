"""The executor of EPaxos: it runs the strongly connected components of the dependency graph, dependencies first.

**Edges** (rule D4). An id is *under* a dependency vector if its slot is at most the vector's slot for its lane. A
decided id has an edge to every known, unexecuted id under its vector that conflicts with it. It waits for every id
under its vector whose batch is unknown, since that batch might conflict. A decided NOP has no edges in either
direction, and executes at once.

**Order.** Tarjan's algorithm runs on the decided ids, and one run of it is a *walk*. A component executes as a unit,
with its ids sorted. Everything that an executed id depends on has executed too, so a component never changes once it
may execute. The order of conflicting ids therefore depends on the decisions alone.

**Waiting.** Nothing polls. A walk that meets an unknown or undecided id is abandoned. All ids on Tarjan's stack reach
that id, so they are *parked* in one wait list (`tables/nodes.py`), which is woken when the id arrives. A walk that
meets a parked id parks in that id's wait list. A wait list always waits for an outside event, and never for a parked
id, so waits cannot form a cycle.

**Cost.** Edges are not stored. They are found in the *targets* of an id (`tables/unexecuted.py`), which hold sorted
*slot lists* (`tables/nodes_by_key.py`). The edges into one slot list are a prefix of that list. A walk scans each slot
list once, and caches the lowest Tarjan index of every prefix, which is all that the algorithm needs. So a walk costs
the ids it visits times their keys and lanes, however many edges there are. An id without conflicts needs no walk.
"""

from collections.abc import Iterable, Sequence
from heapq import heappop, heappush

import cython

from epaxos.command import NOP, Batch, Payload
from epaxos.ids import Frontier, InstanceId, Vector
from epaxos.packing import count_commands
from epaxos.protocols.execution.interface import GAPS_MAX, SccIds
from epaxos.protocols.interface import Order

if not cython.compiled:
    from epaxos._ext.raw import ssize, u64, unnamed
    from epaxos._ext.tables.nodes import EXECUTED, PARKED, READY, UNDECIDED, Node, WaitList
    from epaxos._ext.tables.nodes_by_key import SlotList
    from epaxos._ext.tables.touch import IN_BATCH, Touch
    from epaxos._ext.tables.unexecuted import Unexecuted, targets, writes_at
    from epaxos._ext.tables.vectors import is_vector
    from epaxos._ext.watermarks import Watermarks

NOTHING = cython.declare(ssize, -1)
"""In place of a Tarjan index or a lane."""


@cython.final
@cython.cclass
class GraphExecutor:
    """The `Executor` for one epoch with `n` lanes.

    `decide` validates all decisions before it takes any. It raises ValueError for an id outside the lanes or the epoch,
    and for dependencies that are not a vector of `n` slots.
    """

    _n: ssize
    _executed: Watermarks
    _known: list[int]  # by lane: the slot up to which every instance has executed or has a batch that is known here
    _nodes: list[dict[int, Node]]  # by lane and slot
    _unexecuted: Unexecuted  # the same nodes by their keys
    _waiting: ssize
    _begun: cython.bint

    _ready: list[tuple[Node, WaitList | None]]  # where `_drain` must walk from, each with those that waited for it
    _wait_lists: list[dict[int, list[WaitList]]]  # by lane and slot: whom to wake once all batches up to it are known
    _awaited_slots: list[list[int]]  # by lane: the slots in `_wait_lists`, as a min-heap

    _reach: list[int]  # by lane: the highest slot that any parked node has ever depended on
    _seen: list[int]  # by lane: the slot up to which `_gap` has searched for slots whose batches are unknown
    _gaps: list[set[int]]  # by lane: the slots up to `_seen` whose batches are unknown
    _wanted: set[InstanceId]  # the undecided ids whose batch is known, and whose decision a parked node waits for
    _missing: tuple[InstanceId, ...] | None  # the result of `missing`, or None if it must be computed again

    _stamp: u64  # the number of the current walk. A node or slot list with an older stamp is unvisited
    _path: list[Node]  # the depth-first path from the root, in place of the call stack of a recursive search
    _stack: list[Node]  # Tarjan's stack: the visited nodes whose component is still open
    _visited: list[Node]  # the nodes that the walk has visited, by Tarjan index
    _closed: list[Node]  # the nodes of the components that it has completed. They stay indexed until it ends

    def __init__(self, n: ssize) -> None:
        """Begin with nothing known or executed. `n` must be at least 1."""
        self._n = n
        self._executed = Watermarks(n)
        self._known = [0] * n
        self._nodes = [{} for _ in range(n)]
        self._unexecuted = Unexecuted(n)
        self._waiting = 0
        self._begun = False

        self._ready = []
        self._wait_lists = [{} for _ in range(n)]
        self._awaited_slots = [[] for _ in range(n)]

        self._reach = [0] * n
        self._seen = [0] * n
        self._gaps = [set() for _ in range(n)]
        self._wanted = set()
        self._missing = ()

        self._stamp = 0
        self._path = []
        self._stack = []
        self._visited = []
        self._closed = []

    # -------------------------------------------------------------------------- the methods of the `Executor` interface

    def learn(self, id_: InstanceId, batch: Batch) -> None:
        """Record which keys an undecided instance touches. Does nothing if the instance is already known."""
        self._executed.admit(id_)
        if not self._is_known(id_.lane, id_.slot):
            self._add(Node(id_, Touch(batch.data, IN_BATCH)))

    def decide(self, decisions: Sequence[tuple[InstanceId, Payload, Order]]) -> list[SccIds]:
        """Take (id, payload, deps) triples. Return the components that may execute now, in order."""
        for id_, _, order in decisions:
            self._executed.admit(id_)
            self._check_vector(order)
        self._begun = True
        sccs: list[SccIds] = []
        for id_, payload, order in decisions:
            if self._take_decision(id_, payload, order):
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
        for lane in range(self._n):
            nodes = self._nodes[lane]
            for slot in list(nodes):
                if self._executed.has(lane, slot):
                    self._remove(nodes[slot])
            low = self._known[lane] = self._executed.low[lane]
            if low + 1 in nodes:
                self._became_known(lane, low + 1)

    def restore(self, ids: Iterable[InstanceId]) -> None:
        """Mark `ids` as executed before a restart. Raises ValueError after the first `decide`."""
        if self._begun:
            raise ValueError("restored after the first decision")
        for id_ in ids:
            self._executed.admit(id_)
            if not self._executed.has(id_.lane, id_.slot):
                self._execute(id_, self._nodes[id_.lane].get(id_.slot))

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
        touch = Touch(batch.data, IN_BATCH)
        if self._first_unknown(vector) != NOTHING:
            return False
        for entry in range(touch.count):  # noqa: SIM110  # a generator is slow in compiled code
            if self._unexecuted.has_under(touch, entry, vector):
                return False
        return True

    def contended(self, packed: bytes) -> bytes:
        """Return a byte for each command in `packed`: 1 if it conflicts with a known, unexecuted instance, else 0."""
        touch = Touch(packed, 0)
        flags = bytearray(count_commands(packed))
        command = -1
        for entry in range(touch.count):
            command += touch.begins_command(entry)
            if self._unexecuted.has_conflict(touch, entry):
                flags[command] = 1
        return bytes(flags)

    # ------------------------------------------------------------------------------ recording new batches and decisions

    @cython.cfunc
    def _check_vector(self, order: Order) -> Vector:
        """Return `order` if it is a vector of `n` slots. Raises ValueError otherwise."""
        if not isinstance(order, tuple) or not is_vector(order, self._n):
            raise ValueError(f"{order} is not a vector of {self._n} slots")
        return order

    @cython.cfunc
    @cython.exceptval(-1)
    def _take_decision(self, id_: InstanceId, payload: Payload, order: Order) -> cython.bint:
        """Record a decision, unless it is a repeated one. Return True if the instance has executed without a walk."""
        lane: ssize
        _, slot, lane = unnamed(id_)
        node: Node | None = self._nodes[lane].get(slot)
        if self._executed.has(lane, slot) or (node is not None and node.state != UNDECIDED):
            return False
        if payload is NOP:
            self._execute(id_, node)
            return True
        deps = self._check_vector(order)
        knows_deps: cython.bint = self._first_unknown(deps) == NOTHING
        if node is None:
            touch = Touch(payload.data, IN_BATCH)
            if knows_deps and not self._has_conflict(touch):
                self._execute(id_, None)
                return True
            node = Node(id_, touch)
            node.state = READY
            self._add(node)
            self._wake(node, None)
        elif knows_deps and self._unexecuted.is_alone(node):
            self._execute(id_, node)
            return True
        else:
            self._settle(node, READY)
        node.deps = deps
        self._waiting += 1
        return False

    @cython.cfunc
    @cython.exceptval(-1)
    def _has_conflict(self, touch: Touch) -> cython.bint:
        """True if a batch that has no node conflicts with a known, unexecuted instance."""
        for entry in range(touch.count):  # noqa: SIM110  # a generator is slow in compiled code
            if self._unexecuted.has_conflict(touch, entry):
                return True
        return False

    @cython.cfunc
    def _execute(self, id_: InstanceId, node: Node | None) -> None:
        """Mark `id_` as executed without a walk. `node` is None if the instance never had one."""
        if node is not None:
            self._settle(node, EXECUTED)
            self._remove(node)
        _, slot, lane = unnamed(id_)
        self._executed.add(lane, slot)
        self._became_known(lane, slot)

    @cython.cfunc
    def _settle(self, node: Node, state: ssize) -> None:
        """Move an undecided node to READY or EXECUTED, and wake the nodes that waited for its decision."""
        node.state = state
        if self._wanted and node.id in self._wanted:
            self._wanted.remove(node.id)
            self._missing = None
        self._wake(node, node.wait_list)

    @cython.cfunc
    def _add(self, node: Node) -> None:
        """Store a new node, and index it under every key that it touches."""
        self._nodes[node.lane][node.slot] = node
        if self._unexecuted.add(node):
            self._want(node)
        self._became_known(node.lane, node.slot)

    @cython.cfunc
    def _remove(self, node: Node) -> None:
        """Forget an executed node."""
        del self._nodes[node.lane][node.slot]
        self._unexecuted.remove(node)

    @cython.cfunc
    @cython.exceptval(-1)
    def _is_known(self, lane: ssize, slot: int) -> cython.bint:
        """True if the instance has executed, or has a node."""
        return slot in self._nodes[lane] or self._executed.has(lane, slot)

    @cython.cfunc
    def _became_known(self, lane: ssize, slot: int) -> None:
        """Record that a slot's batch is now known or executed.

        If that closes a gap in the lane, wake the nodes that waited for all batches up to some slot to be known.
        """
        if slot in self._gaps[lane]:
            self._gaps[lane].remove(slot)
            self._missing = None
        if slot != self._known[lane] + 1:
            return
        while self._is_known(lane, slot + 1):
            slot += 1
        self._known[lane] = slot
        awaited = self._awaited_slots[lane]
        while awaited and awaited[0] <= slot:
            wait_list: WaitList
            for wait_list in self._wait_lists[lane].pop(heappop(awaited)):
                wait_list.owner.state = READY
                self._wake(wait_list.owner, wait_list)

    @cython.cfunc
    def _first_unknown(self, vector: Vector) -> ssize:
        """Return the first lane in which `vector` covers a slot whose batch is unknown, or NOTHING."""
        for lane in range(self._n):
            if vector[lane] > self._known[lane]:
                return lane
        return NOTHING

    # ---------------------------------------------------------------------------- nodes that wait for missing instances

    @cython.cfunc
    def _want(self, node: Node) -> None:
        """Record that a parked node depends on `node`, so that `missing` reports it while it is undecided."""
        if node.state == UNDECIDED:
            self._wanted.add(node.id)
            self._missing = None

    @cython.cfunc
    def _gap(self, lane: ssize) -> set[int]:
        """Return the lowest slots of `lane` whose batches are unknown and block other nodes, at most `GAPS_MAX`."""
        gaps = self._gaps[lane]
        seen = max(self._seen[lane], self._known[lane])
        while seen < self._reach[lane] and len(gaps) < GAPS_MAX:
            seen += 1
            if not self._is_known(lane, seen):
                gaps.add(seen)
        self._seen[lane] = seen
        return gaps

    @cython.cfunc
    def _announce(self, node: Node) -> None:
        """Record which ids a node waits for when it is first parked, so that `missing` reports those ids."""
        node.announced = True
        for lane in range(self._n):
            if node.deps[lane] > self._reach[lane]:
                self._reach[lane] = node.deps[lane]
                self._missing = None
        for number in range(targets(node)):
            key_index = self._unexecuted.target(node, number)
            if key_index is not None:
                for other in key_index.want(node.deps, writes_at(node, number)):
                    self._want(other)

    @cython.cfunc
    def _park(self, wait_list: WaitList) -> None:
        """Abandon a blocked walk: put every node on Tarjan's stack into `wait_list`, to be retried later."""
        for node in self._stack:
            node.state = PARKED
            node.wait_list = wait_list
            node.hint = (node.hint + node.step) % targets(node)
            if not node.announced:
                self._announce(node)
        wait_list.members += self._stack

    @cython.cfunc
    def _wake(self, node: Node, wait_list: WaitList | None) -> None:
        """Queue `node`, so that `_drain` tries to execute it. `wait_list` has the nodes that waited for it, if any."""
        node.wait_list = None
        if wait_list is not None:
            wait_list.woken = True
        self._ready.append((node, wait_list))

    @cython.cfunc
    def _drain(self, sccs: list[SccIds]) -> None:
        """Walk from every node in `_ready`, even those queued meanwhile. Add the completed components to `sccs`.

        If a node is parked again, the list that waited for it joins its new wait list in one step. Otherwise the
        members of that list are queued for walks of their own.
        """
        node: Node
        wait_list: WaitList | None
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

    @cython.cfunc
    def _blocking_wait_list(self, node: Node) -> WaitList | None:
        """Return the wait list to join if `node` blocks the walk, or None if the walk may visit the node."""
        if node.state == UNDECIDED and node.wait_list is None:
            node.wait_list = WaitList(node)
        if node.wait_list is None:
            return None
        wait_list = node.wait_list.top()
        return None if wait_list.woken else wait_list

    # ----------------------------------------------------------------------------------------------- Tarjan's algorithm

    @cython.cfunc
    def _walk(self, root: Node, sccs: list[SccIds]) -> None:
        """Run Tarjan's algorithm from `root`, and append each completed component to `sccs`.

        If the walk meets an unknown or undecided instance, the nodes still on the stack go into a wait list.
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
        self._path.clear()
        self._stack.clear()
        self._visited.clear()
        self._closed.clear()

    @cython.cfunc
    def _enter(self, node: Node) -> WaitList | None:
        """Visit `node`, and push it on Tarjan's stack.

        If the node depends on an instance whose batch is unknown, return a new wait list in which the walk must wait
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
        if lane == NOTHING:
            return None
        slot = node.deps[lane]
        if slot not in self._wait_lists[lane]:
            self._wait_lists[lane][slot] = []
            heappush(self._awaited_slots[lane], slot)
        wait_list = WaitList(node)
        self._wait_lists[lane][slot].append(wait_list)
        return wait_list

    @cython.cfunc
    def _next_dependency(self, node: Node) -> Node | None:
        """Return the next dependency of `node` that the walk has not visited, or None.

        `node.step` and `node.part` keep the position between calls, as the loops of a recursive search would.
        """
        while node.step < targets(node):
            number = node.hint + node.step
            if number >= targets(node):  # a division would take longer than the rest of this loop
                number -= targets(node)
            key_index = self._unexecuted.target(node, number)
            while key_index is not None and node.part < key_index.conflicting(writes_at(node, number)):
                slot_list: SlotList | None = key_index.slot_lists[node.part]
                found = None if slot_list is None else self._scan(slot_list, node)
                if found is not None:
                    return found
                node.part += 1
            node.step += 1
            node.part = 0
        return None

    @cython.cfunc
    def _scan(self, slot_list: SlotList, node: Node) -> Node | None:
        """Follow the edges from `node` into `slot_list`, and return the first node that the walk has not visited.

        Return None if all were visited, after lowering `node.low` to the lowest index among those still on the stack.
        """
        edges = slot_list.end_of(node.deps[slot_list.lane]) - slot_list.head
        if edges == 0:
            return None
        lows = slot_list.lows
        if slot_list.stamp != self._stamp:
            slot_list.stamp = self._stamp
            lows.clear()
        while len(lows) < edges:
            found = slot_list.nodes[slot_list.head + len(lows)]
            if found.state != EXECUTED and (found.state != READY or found.stamp != self._stamp):
                return found
            low = self._on_stack(lows[-1]) if lows else NOTHING
            if found.state == READY and (low == NOTHING or found.index < low):
                low = found.index
            lows.append(low)
        low = self._on_stack(lows[edges - 1])
        if low != NOTHING and low < node.low:
            node.low = low
        return None

    @cython.cfunc
    def _on_stack(self, low: ssize) -> ssize:
        """Return the Tarjan index `low` if its node is still on the stack, else NOTHING.

        Higher indices leave the stack first. So if `low` is the lowest index of a group of nodes, and its node has left
        the stack, then the whole group has left it.
        """
        return low if low != NOTHING and self._visited[low].state == READY else NOTHING

    @cython.cfunc
    def _leave(self, node: Node, sccs: list[SccIds]) -> None:
        """Finish `node`, whose dependencies have all been visited.

        If the node is the root of a component, pop that component from the stack and append its sorted ids to `sccs`.
        """
        self._path.pop()
        if self._path and node.low < self._path[-1].low:
            self._path[-1].low = node.low
        if node.low < node.index:
            return
        component: SccIds = []
        while node.state != EXECUTED:
            member: Node = self._stack.pop()
            member.state = EXECUTED
            self._closed.append(member)
            component.append(member.id)
        self._waiting -= len(component)
        sccs.append(sorted(component))
