# cython: boundscheck=False, wraparound=False, cdivision=True
"""The compiled executor: it turns decided instances into an execution order, with Tarjan's algorithm.

Its pure twin is `epaxos/execution/scc.py`, whose methods and fields have the same names after an underscore.

**The graph.** An instance has an id (epoch, slot, lane) and a batch of commands. Its decision adds `deps`, a vector
with one slot for each of the `n` lanes. An id is *under* a vector if its slot is at most the vector's slot for its
lane. A decided instance has an edge to every unexecuted instance under its `deps` that conflicts with it: both touch
one key, and at least one writes it. Each strongly connected component (SCC) executes as a unit, after the SCCs that it
reaches, with its ids sorted. An instance is *known* once its batch is, and has a `Node` from then until it executes.

**Edges are not stored.** `keys` maps each key to the nodes that touch it. If there are several, a `KeyIndex` holds them
in one sorted `SlotList` for each lane and mode (write or read). The edges of a node are then a prefix of each
conflicting slot list: the slots up to `deps[lane]`. A *target* is a key index that may hold edges of a node.

**A walk** is one run of Tarjan's algorithm, without recursion: see `walk`, `enter`, `next_dependency` and `leave`. It
differs from the textbook in two ways:

- The graph may be incomplete. A walk that meets an unknown or undecided instance is abandoned. Every node on Tarjan's
  stack reaches that instance, so all of them are *parked* in one `WaitList`, which is woken when the instance arrives.
- A hot key has quadratically many edges. So `scan` reads each slot list only once in a walk, and caches the lowest
  Tarjan index of every prefix.

**Memory.** The dicts in `nodes` own the nodes. `Item.node` and `Bucket.tagged_ptr` borrow a node's address without a
reference count, so `remove` clears them before it deletes the node from `nodes`. The executor owns the hash table and
all key indexes. Ids, wait lists and missing ids are Python objects, since they cost per instance and not per key.

A C function declared `int … except -1` returns 0 unless it says otherwise. The value only lets it raise.
"""

from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE
from libc.stdint cimport int32_t, int64_t, uint32_t, uint64_t, uintptr_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, memmove

from layout cimport BATCH_HEADER, CONT, READ, WHOLE, Entry, entry_count, entry_table, framed, mixed, prefetch

from heapq import heappop, heappush

from epaxos.command import NOP
from epaxos.execution.interface import GAPS_MAX
from epaxos.ids import Frontier, InstanceId

# lanes.pxi defines the base class Lanes, keys.pxi the hash table and its tagged pointers, and key_index.pxi the classes
# SlotList, KeyIndex, Node and WaitList.
include "lanes.pxi"
include "keys.pxi"
include "key_index.pxi"


# ------------------------------------------------------------------------------------------------------------- executor


cdef class GraphExecutor(Lanes):
    """The executor of one epoch with `n` lanes. It implements `Executor` of `epaxos/execution/interface.py`."""

    cdef bint begun  # `decide` has been called, so it is too late for `resume` and `restore`
    cdef Py_ssize_t waiting_  # the number of instances that are decided and not executed
    cdef int64_t *reach  # by lane: the highest slot that any parked node has ever depended on. Owned: 2n words
    cdef int64_t *seen  # by lane: how far `gap` has searched for unknown slots. Points to the second half of `reach`
    cdef list nodes  # by lane: a dict from slot to Node. These dicts hold the references that keep the nodes alive
    cdef list wait_lists  # by lane: slot -> the wait lists to wake once all instances up to that slot are known
    cdef list awaited_slots  # by lane: a min-heap of the slots that are keys in the lane's `wait_lists` dict
    cdef list gaps  # by lane: the set of slots up to `seen` whose batches this replica does not know yet
    cdef list ready  # the nodes that `drain` must walk from, each with the list of nodes that waited for it, or None
    cdef set wanted  # the undecided ids whose batch is known, and whose decision some blocked node waits for
    cdef tuple missing_  # the cached result of the method `missing`, or None if it must be computed again

    cdef Table keys  # from key hash to the nodes that touch the key. Owns its buckets and their key indexes
    cdef KeyIndex *whole  # the index of the nodes that touch the whole state instead of single keys. Owned
    cdef KeyIndex *all  # the index of all nodes; a node counts as a writer here if it writes any key. Owned

    cdef uint64_t stamp  # the number of the current graph search. A node or slot list with an older stamp is unvisited
    cdef list path  # the depth-first path from the root to the current node. It replaces a recursion's call stack
    cdef list stack  # Tarjan's stack: the visited nodes whose SCC is still open
    cdef list visited  # the nodes that the current run of Tarjan's algorithm has visited, by Tarjan index
    cdef list closed  # the nodes of the SCCs that this search has completed. They stay indexed until the search ends

    def __cinit__(self, int n):
        """Allocate empty structures for `n` lanes. Cython has already run `Lanes.__cinit__`, and zeroed all fields."""
        self.reach = <int64_t *>calloc(2 * <size_t>n, sizeof(int64_t))
        self.keys.bits = LEAST_BITS
        self.keys.buckets = <Bucket *>calloc(<size_t>1 << LEAST_BITS, sizeof(Bucket))
        if self.reach == NULL or self.keys.buckets == NULL:
            raise MemoryError
        self.seen = self.reach + n
        self.whole = new_key_index(n)
        self.all = new_key_index(n)
        self.nodes = [{} for _ in range(n)]
        self.wait_lists = [{} for _ in range(n)]
        self.awaited_slots = [[] for _ in range(n)]
        self.gaps = [set() for _ in range(n)]
        self.ready = []
        self.wanted = set()
        self.missing_ = ()
        self.path, self.stack, self.visited, self.closed = [], [], [], []

    def __dealloc__(self):
        """Free the C memory that the executor owns, even if `__cinit__` failed halfway."""
        cdef size_t i
        if self.keys.buckets != NULL:
            for i in range(<size_t>1 << self.keys.bits):
                if self.keys.buckets[i].tagged_ptr & INDEXED:
                    free_key_index(<KeyIndex *>(self.keys.buckets[i].tagged_ptr & ~<uintptr_t>INDEXED), self.n)
        free(self.keys.buckets)
        free(self.reach)
        free_key_index(self.whole, self.n)
        free_key_index(self.all, self.n)

    # -------------------------------------------------------------------------- the methods of the `Executor` interface

    def learn(self, id_, batch):
        """Record which keys an undecided instance touches. Does nothing if the instance is already known."""
        cdef int64_t slot
        cdef int lane = self.place(id_, &slot)
        if self.has(lane, slot, id_[1]) or id_[1] in <dict>self.nodes[lane]:
            return
        node = self.new_node(id_, lane, slot, batch)
        self.add(node)

    def decide(self, decisions):
        """Take (id, payload, deps) triples. Return the SCCs that may execute now, in order, as lists of ids.

        All triples are validated first, so a ValueError changes no node.
        """
        cdef int64_t slot
        cdef list sccs = []
        for id_, _, order in decisions:
            self.place(id_, &slot)
            self.check_vector(order)
        self.begun = True
        for id_, payload, order in decisions:
            if self.take_decision(id_, payload, order):
                sccs.append([id_])
        self.drain(sccs)
        return sccs

    def resume(self, frontier):
        """Mark all ids in `frontier` as executed before a restart. Must precede `restore` and `decide`."""
        cdef int lane
        cdef Node node
        watermark, beyond = self.executed()
        if self.begun or any(watermark) or beyond:
            raise ValueError("resumed after the first restored id or decision")
        self.restore_frontier(frontier)
        for lane in range(self.n):
            nodes = <dict>self.nodes[lane]
            for node in list(nodes.values()):
                if self.has(lane, node.slot, node.id[1]):
                    self.remove(node)
            self.known[lane] = self.low[lane]
            if self.known[lane] + 1 in nodes:
                self.became_known(lane, self.known[lane] + 1)

    def restore(self, ids):
        """Mark `ids` as executed before a restart. Must precede `decide`."""
        cdef int64_t slot
        cdef int lane
        if self.begun:
            raise ValueError("restored after the first decision")
        for id_ in ids:
            lane = self.place(id_, &slot)
            if not self.has(lane, slot, id_[1]):
                self.execute(lane, slot, <Node>(<dict>self.nodes[lane]).get(id_[1]))

    def missing(self):
        """Return the ids that block execution because their batch or decision is missing here, sorted.

        The protocol fetches these ids from peers.
        """
        cdef int lane
        if self.missing_ is None:
            unknown = {InstanceId(self.epoch, slot, lane) for lane in range(self.n) for slot in self.gap(lane)}
            self.missing_ = tuple(sorted(unknown | self.wanted))
        return self.missing_

    def waiting(self):
        """Return the number of instances that are decided and not executed."""
        return self.waiting_

    def reached(self, order, batch):
        """True if a read of `batch` may run at the position `order`, a vector with one slot for each lane.

        The batches of all instances up to those slots must be known, and those that conflict with `batch` must have
        executed.
        """
        cdef Node node = Node.__new__(Node), other
        cdef KeyIndex *key_index
        cdef uintptr_t tagged_ptr
        cdef uint32_t at
        cdef bint write = False
        self.check_vector(order)
        node.touch(batch)
        if self.first_unknown(self.vector) >= 0:
            return False
        for at in range(2 + node.count):
            key_index = self.target(node, at, &write)
            if key_index != NULL:
                if has_under(key_index, self.n, self.vector, write):
                    return False
            elif at >= 2 and not node.entries[at - 2].flags & WHOLE:
                tagged_ptr = find(&self.keys, node.entries[at - 2].key_hash).tagged_ptr
                if tagged_ptr and (write or tagged_ptr & WRITES):
                    other = <Node><void *>(tagged_ptr & ~<uintptr_t>WRITES)
                    if other.slot <= self.vector[other.lane]:
                        return False
        return True

    def contended(self, bytes packed not None):
        """Return a byte for each command in `packed`: 1 if it conflicts with a known, unexecuted instance, else 0."""
        cdef const unsigned char *start = framed(packed, 0)
        cdef const Entry *entries = entry_table(start)
        cdef uint32_t n = entry_count(start), i
        cdef Py_ssize_t commands = 0
        cdef bint write, hit
        cdef unsigned char *out = <unsigned char *>malloc(n)
        if out == NULL:
            raise MemoryError
        for i in range(n):
            if i % CHUNK == 0:
                prefetch_keys(&self.keys, entries + i, min(<uint32_t>CHUNK, n - i))
            write = not entries[i].flags & READ
            hit = has_conflict(self.whole, write)
            if not hit:
                if entries[i].flags & WHOLE:
                    hit = has_conflict(self.all, write)
                else:
                    hit = self.conflicts(find(&self.keys, entries[i].key_hash).tagged_ptr, write, NULL)
            if entries[i].flags & CONT and commands:
                out[commands - 1] |= hit
            else:
                out[commands] = hit
                commands += 1
        result = PyBytes_FromStringAndSize(<char *>out, commands)
        free(out)
        return result

    cdef Node new_node(self, id_, int lane, int64_t slot, batch):
        """Return an UNDECIDED graph node for `batch`. The node is not in any key index until `add` is called."""
        node = <Node>Node.__new__(Node)
        node.touch(batch)
        node.id, node.lane, node.slot = id_, lane, slot
        return node

    # ------------------------------------------------------------------------------ recording new batches and decisions

    cdef bint take_decision(self, id_, payload, order) except -1:
        """Record one decision. Return True if the instance executed at once, without a search of the graph.

        A NOP executes at once, and so does a batch that conflicts with no node and depends on no unknown instance. Any
        other instance is queued in `ready`. A repeated decision is ignored.
        """
        cdef int64_t slot
        cdef int lane = self.place(id_, &slot)
        cdef Node node = <Node>(<dict>self.nodes[lane]).get(id_[1])
        if self.has(lane, slot, id_[1]) or (node is not None and node.state != UNDECIDED):
            return False
        if payload is NOP:
            self.execute(lane, slot, node)
            return True
        self.check_vector(order)
        cdef bint alone = self.first_unknown(self.vector) < 0
        if node is None:
            node = self.new_node(id_, lane, slot, payload)
            if alone and not self.may_conflict(node, NULL):
                self.execute(lane, slot, None)
                return True
            node.state = READY
            self.add(node)
            self.wake(node, None)
        elif alone and not self.may_conflict(node, <void *>node):
            self.execute(lane, slot, node)
            return True
        else:
            self.settle(node, READY)
        node.deps = <int64_t *>malloc(self.n * sizeof(int64_t))
        if node.deps == NULL:
            raise MemoryError
        for lane in range(self.n):
            node.deps[lane] = self.vector[lane]
        self.waiting_ += 1
        return False

    cdef int execute(self, int lane, int64_t slot, Node node) except -1:
        """Mark an instance as executed without searching the graph. `node` is None if it never had a graph node."""
        if node is not None:
            self.settle(node, EXECUTED)
            self.remove(node)
        self.mark_executed(lane, slot)
        self.became_known(lane, slot)
        return 0

    cdef int settle(self, Node node, int state) except -1:
        """Move an UNDECIDED node to READY or EXECUTED, and wake the nodes that waited for its decision."""
        node.state = state
        if self.wanted and node.id in self.wanted:
            self.wanted.remove(node.id)
            self.missing_ = None
        self.wake(node, node.wait_list)
        return 0

    cdef int add(self, Node node) except -1:
        """Store a new node in `nodes`, which then owns it, and index its address under every key that it touches."""
        cdef int lane = node.lane, n = self.n
        cdef int64_t slot = node.slot
        cdef void *address = <void *>node
        cdef const Entry *entries = node.entries
        cdef bint write
        cdef Bucket *bucket
        cdef KeyIndex *key_index
        cdef uint32_t i
        (<dict>self.nodes[lane])[node.id[1]] = node
        cdef int wanted = index_add(self.all, n, lane, slot, address, node.writes)
        if node.whole_write or node.whole_read:
            wanted |= index_add(self.whole, n, lane, slot, address, node.whole_write)
        resize_for(&self.keys, self.keys.count + node.count)
        for i in range(node.count):
            if i % CHUNK == 0:
                prefetch_keys(&self.keys, entries + i, min(<uint32_t>CHUNK, node.count - i))
            if entries[i].flags & WHOLE:
                continue
            write = not entries[i].flags & READ
            bucket = find(&self.keys, entries[i].key_hash)
            if not bucket.tagged_ptr:
                bucket.key_hash = entries[i].key_hash
                bucket.tagged_ptr = <uintptr_t>address | (WRITES if write else 0)
                self.keys.count += 1
            elif bucket.tagged_ptr & INDEXED:
                key_index = <KeyIndex *>(bucket.tagged_ptr & ~<uintptr_t>INDEXED)
                wanted |= index_add(key_index, n, lane, slot, address, write)
            elif bucket.tagged_ptr & ~<uintptr_t>WRITES == <uintptr_t>address:
                bucket.tagged_ptr |= WRITES if write else 0
            else:
                wanted |= index_add(self.promote_to_index(bucket), n, lane, slot, address, write)
        if wanted and node.state == UNDECIDED:
            self.wanted.add(node.id)
            self.missing_ = None
        self.became_known(lane, slot)
        return 0

    cdef KeyIndex *promote_to_index(self, Bucket *bucket) except NULL:
        """Give a key its own key index, because a second node now touches it. The first node moves into the index.

        `bucket` must hold a single node. It owns the new index, and the returned pointer is borrowed.
        """
        node = <Node><void *>(bucket.tagged_ptr & ~<uintptr_t>WRITES)
        cdef bint write = bucket.tagged_ptr & WRITES != 0
        cdef KeyIndex *key_index = new_key_index(self.n)
        bucket.tagged_ptr = <uintptr_t>key_index | INDEXED
        index_add(key_index, self.n, node.lane, node.slot, <void *>node, write)
        if node.announced:
            self.want(key_index, node.deps, write)
        return key_index

    cdef int remove(self, Node node) except -1:
        """Remove an executed node from all indexes, and then from `nodes`. Key indexes that become empty are freed."""
        cdef const Entry *entries = node.entries
        cdef Bucket *bucket
        cdef KeyIndex *key_index
        cdef uint32_t i
        index_remove(self.all, self.n, node.lane, node.slot)
        if node.whole_write or node.whole_read:
            index_remove(self.whole, self.n, node.lane, node.slot)
        for i in range(node.count):
            if i % CHUNK == 0:
                prefetch_keys(&self.keys, entries + i, min(<uint32_t>CHUNK, node.count - i))
            if entries[i].flags & WHOLE:
                continue
            bucket = find(&self.keys, entries[i].key_hash)
            if not bucket.tagged_ptr:
                continue
            if bucket.tagged_ptr & INDEXED:
                key_index = <KeyIndex *>(bucket.tagged_ptr & ~<uintptr_t>INDEXED)
                index_remove(key_index, self.n, node.lane, node.slot)
                if key_index.writers or key_index.readers:
                    continue
                free_key_index(key_index, self.n)
            clear(&self.keys, bucket)
        resize_for(&self.keys, self.keys.count)
        del (<dict>self.nodes[node.lane])[node.id[1]]
        return 0

    cdef int became_known(self, int lane, int64_t slot) except -1:
        """Record that a slot's batch is now known or executed, and advance the lane's gapless prefix `known[lane]`.

        Wakes the nodes that waited for all batches of the lane to be known up to a slot that the prefix now covers.
        """
        cdef int64_t known = self.known[lane]
        cdef WaitList wait_list
        gaps = <set>self.gaps[lane]
        if gaps and slot in gaps:
            gaps.remove(slot)
            self.missing_ = None
        if slot != known + 1:
            return 0
        nodes, tail = <dict>self.nodes[lane], <set>self.beyond[lane]
        known = max(slot, self.low[lane])
        while (nodes and known + 1 in nodes) or (tail and known + 1 in tail):
            known += 1
        self.known[lane] = known
        slots = <list>self.awaited_slots[lane]
        while slots and <int64_t>slots[0] <= known:
            for wait_list in <list>(<dict>self.wait_lists[lane]).pop(heappop(slots)):
                wait_list.owner.state = READY
                self.wake(wait_list.owner, wait_list)
        return 0

    # ---------------------------------------------------------------------------------- finding conflicts between nodes

    cdef inline bint conflicts(self, uintptr_t tagged_ptr, bint write, const void *me) noexcept nogil:
        """True if a write of a key (or a read, without `write`) conflicts with a node in the key's `tagged_ptr`.

        `me` is NULL, or the borrowed address of the asking node, which is indexed too and must not count. With `me`,
        any second user of an indexed key counts as a conflict. Such a false alarm only costs a needless search of the
        graph.
        """
        cdef const KeyIndex *key_index
        if not tagged_ptr:
            return False
        if tagged_ptr & INDEXED:
            key_index = <KeyIndex *>(tagged_ptr & ~<uintptr_t>INDEXED)
            return has_conflict(key_index, write) if me == NULL else key_index.writers + key_index.readers > 1
        return tagged_ptr & ~<uintptr_t>WRITES != <uintptr_t>me and (write or tagged_ptr & WRITES)

    cdef bint may_conflict(self, Node node, const void *me) noexcept:
        """True if `node` may conflict with another node. If False, the node can execute without a graph search.

        `me` is the node's borrowed address if it is indexed already, else NULL. With NULL the answer is exact.
        """
        cdef const Entry *entries = node.entries
        cdef uint32_t i
        if (node.whole_write or node.whole_read) and (me != NULL or has_conflict(self.all, node.whole_write)):
            return True
        if has_conflict(self.whole, node.writes):
            return True
        for i in range(node.count):
            if i % CHUNK == 0:
                prefetch_keys(&self.keys, entries + i, min(<uint32_t>CHUNK, node.count - i))
            if entries[i].flags & WHOLE:
                continue
            if self.conflicts(find(&self.keys, entries[i].key_hash).tagged_ptr, not entries[i].flags & READ, me):
                return True
        return False

    cdef inline KeyIndex *target(self, Node node, uint32_t at, bint *write) noexcept:
        """Return the `at`-th key index that may hold conflicts of `node`. Set `write[0]` if the node writes there.

        Such an index is a *target*, and the pointer is borrowed. Target 0 is `whole`. Target 1 is `all`, if the node
        touches the whole state. Target 2 + i is the key index of the batch's entry i. The result is NULL if that target
        does not apply, or if at most one node touches the key.
        """
        cdef uintptr_t tagged_ptr
        cdef const Entry *entry
        if at == 0:
            write[0] = node.writes
            return self.whole
        if at == 1:
            write[0] = node.whole_write
            return self.all if node.whole_write or node.whole_read else NULL
        entry = &node.entries[at - 2]
        if at - 2 + AHEAD < node.count:  # prefetch a later key, since the callers ask for the targets in order
            prefetch_keys(&self.keys, entry + AHEAD, 1)
        write[0] = not entry.flags & READ
        if entry.flags & WHOLE:
            return NULL
        tagged_ptr = find(&self.keys, entry.key_hash).tagged_ptr
        return <KeyIndex *>(tagged_ptr & ~<uintptr_t>INDEXED) if tagged_ptr & INDEXED else NULL

    # ---------------------------------------------------------------------------- nodes that wait for missing instances

    cdef int want(self, KeyIndex *key_index, const int64_t *deps, bint write) except -1:
        """Record in `key_index` that a blocked node waits for the conflicting instances up to the slots in `deps`.

        The undecided instances among them go into `wanted`, so that `missing` reports them. The pure twin is
        `KeyIndex.want`. Both pointers are borrowed.
        """
        cdef int i
        cdef uint32_t at
        cdef int64_t slot
        cdef SlotList *slot_list
        cdef Node node
        for i in range(2 * self.n if write else self.n):
            slot_list = &key_index.slot_lists[i]
            slot = deps[i if i < self.n else i - self.n]
            if slot <= slot_list.want:
                continue
            at = first_above(slot_list, slot_list.want, slot_list.head, slot_list.end)
            slot_list.want = slot
            while at < slot_list.end and slot_list.items[at].slot <= slot:
                node = <Node>slot_list.items[at].node
                if node.state == UNDECIDED:
                    self.wanted.add(node.id)
                    self.missing_ = None
                at += 1
        return 0

    cdef set gap(self, int lane):
        """Return the lowest slots of `lane` whose batches are unknown and block other nodes, at most GAPS_MAX slots."""
        cdef int64_t seen = max(self.seen[lane], self.known[lane])
        gaps, nodes = <set>self.gaps[lane], <dict>self.nodes[lane]
        while seen < self.reach[lane] and len(gaps) < GAPS_MAX:
            seen += 1
            if seen not in nodes and not self.has(lane, seen, seen):
                gaps.add(seen)
        self.seen[lane] = seen
        return gaps

    cdef int announce(self, Node node) except -1:
        """Record which ids a node waits for when it is first blocked, so that `missing` reports those ids."""
        cdef int lane
        cdef uint32_t at
        cdef KeyIndex *key_index
        cdef bint write = False
        node.announced = True
        for lane in range(self.n):
            if node.deps[lane] > self.reach[lane]:
                self.reach[lane] = node.deps[lane]
                self.missing_ = None
        for at in range(2 + node.count):
            key_index = self.target(node, at, &write)
            if key_index != NULL:
                self.want(key_index, node.deps, write)
        return 0

    cdef int park(self, WaitList wait_list) except -1:
        """Abandon the blocked graph search: put every node on Tarjan's stack into `wait_list`, to be retried later.

        Each node remembers the key index at which it was blocked. Its next search begins at that index, and so fails
        early if the node is still blocked.
        """
        cdef Node node
        for node in self.stack:
            node.state = PARKED
            node.wait_list = wait_list
            node.hint = (node.hint + node.step) % (2 + node.count)
            if not node.announced:
                self.announce(node)
        wait_list.members.extend(self.stack)
        return 0

    cdef int wake(self, Node node, WaitList wait_list) except -1:
        """Queue `node`, so that `drain` tries to execute it. `wait_list` has the nodes that waited for it, if any."""
        node.wait_list = None
        if wait_list is not None:
            wait_list.woken = True
        self.ready.append((node, wait_list))
        return 0

    cdef int drain(self, list sccs) except -1:
        """Search the graph from every node in `ready`, even those queued meanwhile. Append finished SCCs to `sccs`.

        A node is queued together with the list of nodes that waited for it. If the node is blocked again, that whole
        list joins the node's new wait list in one step. Otherwise the members of the list are queued for searches of
        their own.
        """
        cdef Node node, other
        cdef WaitList wait_list
        for entry in self.ready:
            node, wait_list = <Node>(<tuple>entry)[0], <WaitList>(<tuple>entry)[1]
            if node.state == READY:
                self.walk(node, sccs)
            if wait_list is None:
                continue
            if node.state == PARKED:
                wait_list.put_into(node.wait_list.top())
                continue
            for other in wait_list.all_members():
                if other.state == PARKED and other.wait_list.top() is wait_list:
                    other.state = READY
                    self.wake(other, None)
        self.ready.clear()
        return 0

    cdef WaitList blocking_wait_list(self, Node node):
        """Return the wait list to join if `node` blocks the graph search, or None if the search may visit the node.

        An undecided node blocks the search, and so does a node that is itself in a wait list that has not been woken.
        """
        if node.state == UNDECIDED and node.wait_list is None:
            node.wait_list = new_wait_list(node)
        if node.wait_list is None:
            return None
        wait_list = node.wait_list.top()
        return None if wait_list.woken else wait_list

    # ----------------------------------------------------------------------------------------------- Tarjan's algorithm

    cdef int walk(self, Node root, list sccs) except -1:
        """Run Tarjan's algorithm from `root`, and append each SCC that closes to `sccs`, dependencies first.

        If the search meets an unknown or undecided instance, the nodes still on the stack go into a wait list. The SCCs
        that were completed before then stay executed.
        """
        cdef Node node, found
        cdef WaitList wait_list
        self.stamp += 1
        wait_list = self.enter(root)
        while wait_list is None and self.path:
            node = <Node>self.path[len(self.path) - 1]
            found = self.next_dependency(node)
            if found is None:
                self.leave(node, sccs)
            else:
                wait_list = self.blocking_wait_list(found)
                if wait_list is None:
                    wait_list = self.enter(found)
        if wait_list is not None:
            self.park(wait_list)
        for node in self.closed:
            self.remove(node)
            self.mark_executed(node.lane, node.slot)
        self.path.clear()
        self.stack.clear()
        self.visited.clear()
        self.closed.clear()
        return 0

    cdef WaitList enter(self, Node node):
        """Visit `node`: give it the next Tarjan index, and push it on `stack` and `path`.

        Return None if the search may go on. If the node's `deps` cover an instance whose batch is unknown, that batch
        might conflict, so return a new wait list in which the search must wait for it.
        """
        cdef int lane
        node.state = READY
        node.wait_list = None
        node.stamp = self.stamp
        node.index = node.low = <int32_t>len(self.visited)
        node.step = 0
        node.part = 0
        self.visited.append(node)
        self.stack.append(node)
        self.path.append(node)
        lane = self.first_unknown(node.deps)
        if lane < 0:
            return None
        slot = node.deps[lane]
        wait_lists = <dict>self.wait_lists[lane]
        if slot not in wait_lists:
            wait_lists[slot] = []
            heappush(<list>self.awaited_slots[lane], slot)
        wait_list = new_wait_list(node)
        (<list>wait_lists[slot]).append(wait_list)
        return wait_list

    cdef Node next_dependency(self, Node node):
        """Return the next dependency of `node` that the current graph search has not visited, or None.

        `node.step` and `node.part` keep the position between calls, as the loop variable of a recursive version would.
        """
        cdef uint32_t targets = 2 + node.count, at
        cdef bint write = False
        cdef int parts
        cdef KeyIndex *key_index
        cdef void *found
        while node.step < targets:
            at = node.hint + node.step  # modulo `targets` below, by subtraction: a division is slower
            key_index = self.target(node, at if at < targets else at - targets, &write)
            if key_index != NULL and has_conflict(key_index, write):
                parts = 2 * self.n if write else self.n
                while node.part < parts:
                    found = self.scan(&key_index.slot_lists[node.part], node)
                    if found != NULL:
                        return <Node>found
                    node.part += 1
            node.step += 1
            node.part = 0
        return None

    cdef void *scan(self, SlotList *slot_list, Node node) noexcept:
        """Follow the edges from `node` into `slot_list`. Return the first unvisited node, as a borrowed address.

        Return NULL if all were visited, after lowering `node.low` to the lowest index among those still on the stack.
        `Item.low` caches that minimum for each prefix. So later nodes of the same walk resume at `slot_list.passed`,
        and find the minimum for their own prefix by a binary search.
        """
        cdef int64_t bound = node.deps[node.part if node.part < self.n else node.part - self.n]
        cdef Item *items = slot_list.items
        cdef uint32_t at, last
        cdef int32_t low
        cdef Node found
        if slot_list.head == slot_list.end:
            return NULL
        if slot_list.stamp != self.stamp:
            slot_list.stamp = self.stamp
            slot_list.passed = slot_list.head
        at = slot_list.passed
        while at < slot_list.end and items[at].slot <= bound:
            found = <Node>items[at].node
            if found.state != EXECUTED and (found.state != READY or found.stamp != self.stamp):
                slot_list.passed = at
                return items[at].node
            low = self.on_stack(items[at - 1].low) if at > slot_list.head else NOTHING
            if found.state == READY and (low == NOTHING or found.index < low):
                low = found.index
            items[at].low = low
            at += 1
        slot_list.passed = at
        last = first_above(slot_list, bound, slot_list.head, at)
        low = self.on_stack(items[last - 1].low) if last > slot_list.head else NOTHING
        if low != NOTHING and low < node.low:
            node.low = low
        return NULL

    cdef inline int32_t on_stack(self, int32_t low) noexcept:
        """Return the Tarjan index `low` if its node is still on the stack, else NOTHING.

        Higher indices leave the stack first. So if the node with the lowest index in a prefix of a slot list has left
        the stack, all nodes of that prefix have left it.
        """
        return low if low != NOTHING and (<Node>self.visited[low]).state == READY else NOTHING

    cdef int leave(self, Node node, list sccs) except -1:
        """Finish `node`, whose dependencies have all been visited: pop it from `path`, and pass its low-link up.

        If it is the root of an SCC, pop that SCC from the stack and append its sorted ids to `sccs`.
        """
        cdef Node above, member
        cdef list scc = []
        self.path.pop()
        if self.path:
            above = <Node>self.path[len(self.path) - 1]
            above.low = min(above.low, node.low)
        if node.low < node.index:
            return 0
        while True:
            member = <Node>self.stack.pop()
            member.state = EXECUTED
            self.closed.append(member)
            scc.append(member.id)
            if member is node:
                break
        self.waiting_ -= len(scc)
        if len(scc) > 1:
            scc.sort()
        sccs.append(scc)
        return 0
