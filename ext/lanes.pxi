# `Lanes`, the base class of the executor: which ids have executed or are known, and the validation of ids and vectors.
# `scc.pyx` includes this file. The pure twin is `Watermarks` in `epaxos/ids.py`. Its `add` and `restore` are called
# `mark_executed` and `restore_frontier` here, because the executor has other methods of those names.

cdef int64_t MAX_SLOT = (<int64_t>1 << 62) - 1  # the highest slot that an id may have, as in ids.py


cdef inline int64_t number(value) except? -1:
    """Convert a Python int to a C integer. Return -1 if it is too large to be a slot."""
    cdef int overflow = 0
    cdef int64_t result = PyLong_AsLongLongAndOverflow(value, &overflow)
    return -1 if overflow or result > MAX_SLOT else result


cdef class Lanes:
    """The set of executed ids of one epoch: for each lane a gapless prefix, and the few slots beyond it."""

    cdef int n  # the number of lanes
    cdef object epoch  # the epoch of all ids, taken from the first id that `place` sees
    cdef bint bound  # `epoch` has been set, so ids of other epochs are refused
    cdef int64_t *low  # by lane: all slots up to this one have executed. Owned: 3n words
    cdef int64_t *known  # by lane: all slots up to this one are known or executed. Points into `low`'s block
    cdef int64_t *vector  # the vector that `check_vector` validated last. Points into `low`'s block
    cdef list beyond  # by lane: the set of executed slots above `low`

    def __cinit__(self, int n):
        """Begin with nothing executed in any of `n` lanes."""
        if n < 1:
            raise ValueError(f"{n} lanes")
        self.n = n
        self.epoch = 0
        self.low = <int64_t *>calloc(3 * <size_t>n, sizeof(int64_t))
        if self.low == NULL:
            raise MemoryError
        self.known = self.low + n
        self.vector = self.low + 2 * n
        self.beyond = [set() for _ in range(n)]

    def __dealloc__(self):
        """Free the one block that holds all three vectors."""
        free(self.low)

    cdef int place(self, id_, int64_t *slot) except -1:
        """Validate `id_`, return its lane, and store its slot in the caller's `slot[0]`."""
        if not isinstance(id_, tuple) or PyTuple_GET_SIZE(id_) != 3:
            raise TypeError(f"{id_!r} is not an id")
        cdef int64_t lane = number(<object>PyTuple_GET_ITEM(id_, 2))
        slot[0] = number(<object>PyTuple_GET_ITEM(id_, 1))
        if lane < 0 or lane >= self.n or slot[0] < 1:
            raise ValueError(f"{id_} has no place in {self.n} lanes")
        epoch = <object>PyTuple_GET_ITEM(id_, 0)
        if epoch is not self.epoch and epoch != self.epoch:
            if self.bound:
                raise ValueError(f"{id_} is not of epoch {self.epoch}")
            self.epoch = epoch
        self.bound = True
        return <int>lane

    cdef int check_vector(self, order) except -1:
        """Validate that `order` is a tuple of `n` slots, and copy it into `self.vector`."""
        cdef int lane
        cdef int64_t slot
        if not isinstance(order, tuple) or PyTuple_GET_SIZE(order) != self.n:
            raise ValueError(f"{order} is not a vector of {self.n} slots")
        for lane in range(self.n):
            slot = number(<object>PyTuple_GET_ITEM(order, lane))
            if slot < 0:
                raise ValueError(f"{order} is not a vector of {self.n} slots")
            self.vector[lane] = slot
        return 0

    cdef inline bint has(self, int lane, int64_t slot, key) except -1:
        """True if this slot of `lane` has executed. `key` is the same slot as a Python int, to save a conversion."""
        if slot <= self.low[lane]:
            return True
        tail = <set>self.beyond[lane]
        return len(tail) > 0 and key in tail

    cdef inline int first_unknown(self, const int64_t *vector) noexcept nogil:
        """Return the first lane in which `vector` (borrowed) covers an unknown slot, or -1 if there is no such lane."""
        cdef int lane
        for lane in range(self.n):
            if vector[lane] > self.known[lane]:
                return lane
        return -1

    cdef int mark_executed(self, int lane, int64_t slot) except -1:
        """Add a slot to the executed set, and advance `low[lane]` over any gap that this closes."""
        cdef int64_t watermark = self.low[lane]
        tail = <set>self.beyond[lane]
        if slot != watermark + 1:
            tail.add(slot)
            return 0
        watermark = slot
        while tail and watermark + 1 in tail:
            watermark += 1
            tail.remove(watermark)
        self.low[lane] = watermark
        return 0

    cdef int restore_frontier(self, frontier) except -1:
        """Fill the empty set with the ids of `frontier`. All of them are validated first."""
        cdef int lane
        cdef int64_t slot
        self.check_vector(frontier.watermark)
        for id_ in frontier.beyond:
            self.place(id_, &slot)
        memcpy(self.low, self.vector, self.n * sizeof(int64_t))
        for id_ in frontier.beyond:
            lane = self.place(id_, &slot)
            if not self.has(lane, slot, id_[1]):
                self.mark_executed(lane, slot)
        return 0

    def executed(self):
        """Return the executed ids as a `Frontier`."""
        cdef int lane
        watermark = tuple([self.low[lane] for lane in range(self.n)])
        beyond = [InstanceId(self.epoch, slot, lane) for lane in range(self.n) for slot in <set>self.beyond[lane]]
        return Frontier(watermark, frozenset(beyond))
