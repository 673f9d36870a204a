# The executor's data structures: the nodes of the graph, their index by key, and their wait lists. The top of `scc.pyx`
# says how they work together. It includes this file, so that calls can be inlined. The pure twin is
# `epaxos/execution/key_index.py`. Functions borrow their pointer arguments unless they say otherwise.

cdef enum:
    UNDECIDED = 0  # node state: the batch is known, but the decision is not
    READY = 1  # node state: decided, and either queued for a walk or on the stack of the current walk
    PARKED = 2  # node state: decided, and waiting in a wait list
    EXECUTED = 3  # node state: handed out for execution, and about to be removed

    NOTHING = -1  # in place of a Tarjan index: no node
    KEPT_ROOM = 64  # an empty slot list frees its array if that has room for more items than this


# ---------------------------------------------------------------------------------------------- slot lists, key indexes


# One node in a slot list.
cdef struct Item:
    int64_t slot  # the node's slot, by which the list is sorted
    void *node  # the Node. Borrowed from `GraphExecutor.nodes`
    int32_t low  # the lowest Tarjan index on the stack among the items up to this one, when the walk passed it


# The nodes of one lane that touch one key in one mode (write or read), sorted by slot.
cdef struct SlotList:
    Item *items  # an array with free room at both ends, or NULL. Owned
    uint32_t head  # the position of the first item
    uint32_t end  # the position after the last item
    uint32_t room  # the capacity of `items`
    uint32_t passed  # the walk numbered `stamp` has visited the items before this position, and set their `low`
    int64_t want  # parked nodes wait for every item up to this slot, including items that are added later
    uint64_t stamp  # the number of the last walk that scanned this list


# The known, unexecuted nodes that touch one key. A node that both reads and writes the key counts in both modes.
cdef struct KeyIndex:
    uint32_t writers  # the number of items in the writers' slot lists
    uint32_t readers  # the number of items in the readers' slot lists
    SlotList slot_lists[1]  # really 2n lists, allocated inline: the writers of each lane, then the readers


cdef inline uint32_t first_above(const SlotList *slot_list, int64_t slot, uint32_t first, uint32_t end) noexcept nogil:
    """Return the first position in [first, end) whose slot is above `slot`, or `end`. A binary search."""
    cdef uint32_t middle
    if end > first and slot_list.items[end - 1].slot <= slot:
        return end
    while first < end:
        middle = (first + end) // 2
        if slot_list.items[middle].slot <= slot:
            first = middle + 1
        else:
            end = middle
    return first


cdef int spread(SlotList *slot_list) except -1:
    """Move the items to the middle of a new array of about twice their number, and free the old array."""
    cdef size_t count = slot_list.end - slot_list.head, room = 2 * count + 4
    items = <Item *>malloc(room * sizeof(Item))
    if items == NULL:
        raise MemoryError
    cdef size_t head = (room - count) // 2
    if count:
        memcpy(items + head, slot_list.items + slot_list.head, count * sizeof(Item))
    free(slot_list.items)
    slot_list.items, slot_list.head, slot_list.end, slot_list.room = items, head, head + count, room
    return 0


cdef int slot_list_add(SlotList *slot_list, int64_t slot, void *node) except -1:
    """Insert `node` at its sorted position, shifting the shorter side. Return 1, or 0 if `slot` was already there."""
    cdef uint32_t at = first_above(slot_list, slot, slot_list.head, slot_list.end)
    if at > slot_list.head and slot_list.items[at - 1].slot == slot:
        return 0
    if slot_list.end == slot_list.room or slot_list.head == 0:
        at -= slot_list.head
        spread(slot_list)
        at += slot_list.head
    if at - slot_list.head < slot_list.end - at:
        slot_list.head -= 1
        at -= 1
        memmove(slot_list.items + slot_list.head, slot_list.items + slot_list.head + 1,
                (at - slot_list.head) * sizeof(Item))
    else:
        memmove(slot_list.items + at + 1, slot_list.items + at, (slot_list.end - at) * sizeof(Item))
        slot_list.end += 1
    slot_list.items[at].slot = slot
    slot_list.items[at].node = node
    return 1


cdef int slot_list_remove(SlotList *slot_list, int64_t slot) noexcept nogil:
    """Remove the item of `slot`, shifting the shorter side. Return 1, or 0 if there was no such item."""
    cdef uint32_t at = first_above(slot_list, slot, slot_list.head, slot_list.end)
    if at == slot_list.head or slot_list.items[at - 1].slot != slot:
        return 0
    at -= 1
    if at - slot_list.head < slot_list.end - at:
        memmove(slot_list.items + slot_list.head + 1, slot_list.items + slot_list.head,
                (at - slot_list.head) * sizeof(Item))
        slot_list.head += 1
    else:
        memmove(slot_list.items + at, slot_list.items + at + 1, (slot_list.end - at - 1) * sizeof(Item))
        slot_list.end -= 1
    if slot_list.head == slot_list.end and slot_list.room > KEPT_ROOM:
        free(slot_list.items)
        slot_list.items = NULL
        slot_list.head = slot_list.end = slot_list.room = 0
    return 1


cdef KeyIndex *new_key_index(int n) except NULL:
    """Allocate an empty key index for `n` lanes. The caller owns it, and frees it with `free_key_index`."""
    key_index = <KeyIndex *>calloc(1, sizeof(KeyIndex) + (2 * <size_t>n - 1) * sizeof(SlotList))
    if key_index == NULL:
        raise MemoryError
    return key_index


cdef void free_key_index(KeyIndex *key_index, int n) noexcept nogil:
    """Free a key index and the arrays of its slot lists, but not the nodes that they borrow. Accepts NULL."""
    cdef int i
    if key_index != NULL:
        for i in range(2 * n):
            free(key_index.slot_lists[i].items)
        free(key_index)


cdef inline bint has_conflict(const KeyIndex *key_index, bint write) noexcept nogil:
    """True if a node in the index conflicts with a write of the key, or with a read if `write` is false."""
    return key_index.writers > 0 or (write and key_index.readers > 0)


cdef bint has_under(const KeyIndex *key_index, int n, const int64_t *vector, bint write) noexcept nogil:
    """Like `has_conflict`, but only the nodes under `vector` count."""
    cdef int i
    cdef const SlotList *slot_list
    for i in range(2 * n if write else n):
        slot_list = &key_index.slot_lists[i]
        if slot_list.head < slot_list.end and slot_list.items[slot_list.head].slot <= vector[i if i < n else i - n]:
            return True
    return False


cdef int index_add(KeyIndex *key_index, int n, int lane, int64_t slot, void *node, bint write) except -1:
    """Add `node` to the index as a writer or a reader. Return 1 if a parked node waits for that slot, else 0."""
    cdef SlotList *slot_list = &key_index.slot_lists[lane if write else n + lane]
    if write:
        key_index.writers += slot_list_add(slot_list, slot, node)
    else:
        key_index.readers += slot_list_add(slot_list, slot, node)
    return slot <= slot_list.want


cdef void index_remove(KeyIndex *key_index, int n, int lane, int64_t slot) noexcept nogil:
    """Remove a node from the index, as a writer and as a reader. Does nothing if it is not there."""
    key_index.writers -= slot_list_remove(&key_index.slot_lists[lane], slot)
    key_index.readers -= slot_list_remove(&key_index.slot_lists[n + lane], slot)


# ---------------------------------------------------------------------------------------------------------------- nodes


cdef class Node:
    """A vertex of the graph: one instance whose batch is known, and which has not executed."""

    cdef object id  # the InstanceId
    cdef bytes data  # the bytes of the batch, held so that `entries` stays valid
    cdef const Entry *entries  # the batch's table of keys, with a hash and flags for each. Borrowed: points into `data`
    cdef uint32_t count  # the number of `entries`
    cdef bint writes  # at least one entry is a write
    cdef bint whole_read  # an entry reads the whole state
    cdef bint whole_write  # an entry writes the whole state
    cdef int lane  # the lane of `id`, as a C integer
    cdef int64_t slot  # the slot of `id`, as a C integer
    cdef int64_t *deps  # the decided dependencies, one slot for each lane, or NULL while undecided. Owned
    cdef int state  # UNDECIDED, READY, PARKED or EXECUTED
    cdef WaitList wait_list  # if PARKED, the list that it waits in; if UNDECIDED, the list that waits for it
    cdef bint announced  # `GraphExecutor.announce` has recorded what this node waits for
    cdef uint64_t stamp  # the number of the last walk that visited it. The next four fields belong to that walk
    cdef int32_t index  # Tarjan's index: the order of the visit
    cdef int32_t low  # Tarjan's low-link: the lowest index on the stack that this node is known to reach
    cdef uint32_t step  # how many of its targets (key indexes) the walk has finished
    cdef int part  # how many slot lists of the current target the walk has finished
    cdef uint32_t hint  # the target to begin with: the one at which the node was last blocked

    def __dealloc__(self):
        """Free the dependency vector, the only C memory that a node owns."""
        free(self.deps)

    cdef int touch(self, batch) except -1:
        """Point `entries` at the keys of `batch`, and set `writes`, `whole_read` and `whole_write` from their flags."""
        cdef uint32_t i
        cdef unsigned char flags, only_read = READ
        self.data = batch.data
        cdef const unsigned char *packed = framed(self.data, BATCH_HEADER)
        self.entries = entry_table(packed)
        self.count = entry_count(packed)
        for i in range(self.count):
            flags = self.entries[i].flags
            only_read &= flags
            if flags & WHOLE:
                if flags & READ:
                    self.whole_read = True
                else:
                    self.whole_write = True
        self.writes = not only_read
        return 0


cdef class WaitList:
    """Parked nodes that all reach one node, the owner, and so cannot execute before it.

    The owner waits for one event: its own decision, or a lane becoming known up to a slot. That event wakes the list.
    If the owner is then parked again, this list is merged into the owner's new list, as in union-find. So nodes at the
    end of a long chain are not walked again for each link of the chain.
    """

    cdef Node owner  # the node that all members wait for
    cdef list members  # the nodes that were parked here. Some may have moved to another list since
    cdef list parts  # the wait lists that were merged into this one
    cdef WaitList into  # the wait list that this one was merged into, or None
    cdef bint woken  # the owner's event has happened

    cdef WaitList top(self):
        """Return the list that this one was finally merged into, or itself. Shortens the path on the way."""
        cdef WaitList wait_list = self
        while wait_list.into is not None:
            if wait_list.into.into is not None:
                wait_list.into = wait_list.into.into
            wait_list = wait_list.into
        return wait_list

    cdef int put_into(self, WaitList other) except -1:
        """Merge this wait list into `other`, without touching its members."""
        self.into = other
        other.parts.append(self)
        return 0

    cdef list all_members(self):
        """Return the members of this wait list and of all lists that were merged into it."""
        cdef list wait_lists = [self], found = []
        cdef WaitList wait_list
        while wait_lists:
            wait_list = <WaitList>wait_lists.pop()
            wait_lists.extend(wait_list.parts)
            found.extend(wait_list.members)
        return found


cdef WaitList new_wait_list(Node owner):
    """Return an empty wait list for the nodes that will wait for `owner`."""
    wait_list = <WaitList>WaitList.__new__(WaitList)
    wait_list.owner, wait_list.members, wait_list.parts = owner, [], []
    return wait_list
