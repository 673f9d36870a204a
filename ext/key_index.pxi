# What is known and not executed, by the keys it touches: the compiled version of `epaxos/execution/key_index.py`, where
# it is explained. Text of `scc.pyx`, which includes it: one extension, so that its calls stay inline.

cdef enum:
    UNDECIDED = 0
    READY = 1
    PARKED = 2
    EXECUTED = 3

    NOTHING = -1
    KEPT_ROOM = 64  # items: what an empty slot list may keep


# ---------------------------------------------------------------------------------------------- slot lists, key indexes


cdef struct Item:
    int64_t slot
    void *node
    int32_t low


cdef struct SlotList:
    Item *items
    uint32_t head
    uint32_t end
    uint32_t room
    uint32_t passed
    int64_t want
    uint64_t stamp


cdef struct KeyIndex:
    uint32_t writers
    uint32_t readers
    SlotList slot_lists[1]


cdef inline uint32_t after(const SlotList *slot_list, int64_t slot, uint32_t first, uint32_t end) noexcept nogil:
    """Where in [first, end) the slots above `slot` begin."""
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
    """Make room at both ends."""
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


cdef int put(SlotList *slot_list, int64_t slot, void *node) except -1:
    """1 when it was put in, 0 when it was there."""
    cdef uint32_t at = after(slot_list, slot, slot_list.head, slot_list.end)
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


cdef int take(SlotList *slot_list, int64_t slot) noexcept nogil:
    """1 when it was taken away, 0 when it was not there."""
    cdef uint32_t at = after(slot_list, slot, slot_list.head, slot_list.end)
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
    key_index = <KeyIndex *>calloc(1, sizeof(KeyIndex) + (2 * <size_t>n - 1) * sizeof(SlotList))
    if key_index == NULL:
        raise MemoryError
    return key_index


cdef void free_key_index(KeyIndex *key_index, int n) noexcept nogil:
    cdef int i
    if key_index != NULL:
        for i in range(2 * n):
            free(key_index.slot_lists[i].items)
        free(key_index)


cdef inline bint has_conflict(const KeyIndex *key_index, bint write) noexcept nogil:
    return key_index.writers > 0 or (write and key_index.readers > 0)


cdef bint has_under(const KeyIndex *key_index, int n, const int64_t *vector, bint write) noexcept nogil:
    cdef int i
    cdef const SlotList *slot_list
    for i in range(2 * n if write else n):
        slot_list = &key_index.slot_lists[i]
        if slot_list.head < slot_list.end and slot_list.items[slot_list.head].slot <= vector[i if i < n else i - n]:
            return True
    return False


cdef int index_add(KeyIndex *key_index, int n, int lane, int64_t slot, void *node, bint write) except -1:
    """1 when it is wanted here."""
    cdef SlotList *slot_list = &key_index.slot_lists[lane if write else n + lane]
    if write:
        key_index.writers += put(slot_list, slot, node)
    else:
        key_index.readers += put(slot_list, slot, node)
    return slot <= slot_list.want


cdef void index_remove(KeyIndex *key_index, int n, int lane, int64_t slot) noexcept nogil:
    key_index.writers -= take(&key_index.slot_lists[lane], slot)
    key_index.readers -= take(&key_index.slot_lists[n + lane], slot)


# ---------------------------------------------------------------------------------------------------------------- nodes


cdef class Node:
    cdef object id
    cdef bytes data
    cdef const Entry *entries
    cdef uint32_t count
    cdef bint writes
    cdef bint whole_read
    cdef bint whole_write
    cdef int lane
    cdef int64_t slot
    cdef int64_t *deps
    cdef int state
    cdef WaitList wait_list
    cdef bint announced
    cdef uint64_t stamp
    cdef int32_t index
    cdef int32_t low
    cdef uint32_t step
    cdef int part
    cdef uint32_t hint

    def __dealloc__(self):
        free(self.deps)

    cdef int touch(self, batch) except -1:
        """Find out what `batch` touches."""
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
    """See `key_index.WaitList`."""

    cdef Node owner
    cdef list members
    cdef list parts
    cdef WaitList into
    cdef bint woken

    cdef WaitList top(self):
        cdef WaitList wait_list = self
        while wait_list.into is not None:
            if wait_list.into.into is not None:
                wait_list.into = wait_list.into.into
            wait_list = wait_list.into
        return wait_list

    cdef int put_into(self, WaitList other) except -1:
        self.into = other
        other.parts.append(self)
        return 0

    cdef list all_members(self):
        cdef list wait_lists = [self], found = []
        cdef WaitList wait_list
        while wait_lists:
            wait_list = <WaitList>wait_lists.pop()
            wait_lists.extend(wait_list.parts)
            found.extend(wait_list.members)
        return found


cdef WaitList new_wait_list(Node owner):
    wait_list = <WaitList>WaitList.__new__(WaitList)
    wait_list.owner, wait_list.members, wait_list.parts = owner, [], []
    return wait_list
