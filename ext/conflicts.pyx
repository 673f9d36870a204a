# cython: boundscheck=False, wraparound=False, cdivision=True
"""The compiled conflict index: given a batch, it returns the highest conflicting slot of each lane.

That vector is the batch's dependencies. The pure twin is `epaxos/protocols/epaxos/conflicts.py`, which also explains
why an instance may be forgotten only at or below the *low watermark* of garbage collection.

**Rows.** Each key has a *row* of 2n columns: the highest slot that writes the key in each of the n lanes, then the
highest slot that reads it. Most keys use only one column, and fresh memory is the largest cost of a new key. So a key's
`Block` has only its hash and one tagged word. That word holds either a single column and its slot, or the address of a
full row.

**The hash table.** Blocks are numbered from 0 without gaps, and are allocated in fixed-size *segments*. The table has
2**bits words, uses linear probing, and is at most half full. An empty word is 0. An occupied word has the top half of
the key's mixed hash in its high 32 bits, and the block number plus one in its low 32 bits. So resizing moves only eight
bytes for each key, in memory order, and probing rarely reads another key's block.

**Resizing never pauses.** The old table is kept for a while, and every registration copies a few of its words over, so
the copy is complete before either table can fill up. A key whose place the copy has not reached is looked up and
inserted in the old table alone. So the new table's pages are first used one after the other: all at once, they would
stall every replica at the same key. Any other key is looked up in the new table, and then in the old one.

**Sweeping** frees the keys that have no slot above the low watermark. It checks a few blocks with every registration,
from the last block to the first. The last block moves into the place of a dropped block, which skips nothing: it has
been checked already, or is new. The sweep pauses during a resize.

**Memory.** The index owns the tables and the segments, and each block owns its full row. Functions borrow all their
pointer arguments. A C function declared `int … except -1` returns 0 unless it says otherwise.
"""

from libc.stdint cimport uint32_t, uint64_t, uintptr_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcpy, memset

from layout cimport (
    BATCH_HEADER,
    READ,
    WHOLE,
    Entry,
    entry_count,
    entry_table,
    framed,
    mixed,
    prefetch,
)

cdef enum:
    CHUNK = 32  # how many keys are looked up together, so that their cache misses overlap
    CARRY = 8  # while the hash table is resized: how many old words are copied for each key that is registered
    SWEEP = 4  # during garbage collection: how many stored keys are checked for each key that is registered
    SEGMENT_BITS = 12  # the keys' blocks are allocated in segments of 2**SEGMENT_BITS blocks
    FIRST_BITS = 8  # the smallest hash table has 2**FIRST_BITS words
    LAST_BITS = 32  # the largest table has 2**LAST_BITS words, since a word holds only 32 bits of the hash
    SINGLE = 1  # set in `Block.row` if it holds one column and its slot inline. A row's address never has this bit
    COLUMN_BITS = 6  # the width in bits of the column number in an inline `Block.row`, just above the SINGLE bit
    SLOT_SHIFT = 1 + COLUMN_BITS  # in an inline `Block.row`, the slot takes the bits above the column number


cdef struct Block:
    uint64_t key_hash  # the 64-bit hash that stands for the key
    # The key's highest slots: 0 if none; inline as `slot << SLOT_SHIFT | column << 1 | SINGLE`; or the address of 2n
    # slots (owned).
    uint64_t row

cdef uint32_t NO_BLOCK = 0xFFFFFFFF  # in place of a block number: the key has no block
cdef uint64_t MAX_SLOT = (<uint64_t>1 << 62) - 1  # the highest slot that an id may have, as in ids.py
cdef uint64_t NO_SLOT = 0xFFFFFFFFFFFFFFFF  # what `slot_of` returns for a value that is out of range


cdef inline uint64_t slot_of(value) except? 0xFFFFFFFFFFFFFFFF:
    """Convert a Python int to a slot. Return NO_SLOT if it is negative or above MAX_SLOT."""
    cdef uint64_t slot
    try:
        slot = value
    except OverflowError:
        return NO_SLOT
    return slot if slot <= MAX_SLOT else NO_SLOT


cdef inline void raise_to(uint64_t *to, const uint64_t *slots, int n) noexcept nogil:
    """Raise each of the `n` slots in `to` to at least the corresponding slot in `slots`."""
    cdef int lane
    for lane in range(n):
        to[lane] = slots[lane] if slots[lane] > to[lane] else to[lane]


cdef inline void raise_slot(uint64_t *highest, uint64_t slot) noexcept nogil:
    """Raise the single value `highest[0]` to at least `slot`."""
    if highest[0] < slot:
        highest[0] = slot


cdef inline int column_of(uint64_t row) noexcept nogil:
    """Return the column number from a `Block.row` that holds one column inline (SINGLE), or 0 for an empty row."""
    return row >> 1 & ((1 << COLUMN_BITS) - 1)


cdef inline uint64_t *columns_of(uint64_t row) noexcept nogil:
    """Return the 2n slots that a `Block.row` points to, borrowed from its block. NULL for an empty or inline row."""
    return NULL if row & SINGLE else <uint64_t *><uintptr_t>row


cdef inline int raise_column(Block *block, int column, uint64_t slot, int n) except -1:
    """Raise a key's highest slot in one column (a lane's writes, or its reads) to at least `slot`.

    If the result does not fit inline into `block.row`, allocate a full row of 2n slots, which the block then owns.
    """
    cdef uint64_t row = block.row
    cdef uint64_t *slots = columns_of(row)
    if slots == NULL:
        if (not row or column_of(row) == column) and not column >> COLUMN_BITS and not slot >> (64 - SLOT_SHIFT):
            raise_slot(&block.row, slot << SLOT_SHIFT | column << 1 | SINGLE)
            return 0
        slots = <uint64_t *>calloc(2 * <size_t>n, sizeof(uint64_t))
        if slots == NULL:
            raise MemoryError
        slots[column_of(row)] = row >> SLOT_SHIFT
        block.row = <uintptr_t>slots
    raise_slot(slots + column, slot)
    return 0


cdef inline bint above(uint64_t row, const uint64_t *low_watermark, int n) noexcept nogil:
    """True if any write or read slot of a key is above `low_watermark`."""
    cdef const uint64_t *slots = columns_of(row)
    cdef uint64_t difference = 0
    cdef int lane
    if slots == NULL:
        return row >> SLOT_SHIFT > low_watermark[column_of(row) % n]
    for lane in range(n):
        difference |= (low_watermark[lane] - slots[lane]) | (low_watermark[lane] - slots[n + lane])
    return difference >> 63  # slots have 62 bits, so bit 63 is set only if a subtraction went below 0


cdef class ConflictIndex:
    """All registered instances of one epoch with `n` lanes, by the keys that they touch."""

    cdef int n  # the number of lanes
    cdef int bits  # log2 of the number of words in `table`
    cdef size_t keys  # the number of keys in the index. Each key has one block
    cdef uint64_t *table  # the hash table from key hash to block number. Owned
    cdef uint64_t *old  # the previous table during a resize, else NULL. Owned
    cdef int old_bits  # log2 of the number of words in `old`
    cdef size_t carried  # during a resize: how many words of the hash table `old` have been copied to `table`
    cdef size_t unswept  # garbage collection has yet to check the blocks below this number; 0 if it is not running
    cdef Block **segments  # the arrays that hold the keys' blocks, NULL where unused. Owned, as is each array
    cdef size_t segments_room  # how many pointers the array `segments` has room for
    # Each lane's highest write and read slot, over all instances. Owned: 7n words, which the next four fields point
    # into.
    cdef uint64_t *all
    cdef uint64_t *whole  # each lane's highest write and read slot among commands that touch the whole state
    cdef uint64_t *low_watermark  # per lane, the slot up to which instances are garbage-collected and not reported
    cdef uint64_t *deps  # n slots of scratch space: the result of `find_conflicts`
    cdef uint64_t *given  # n slots of scratch space: the vector that `check_vector` validated last
    cdef uint32_t *found  # scratch space: the block number of each entry of the current batch. Owned
    cdef size_t found_room  # the capacity of `found`

    def __cinit__(self, int n):
        """Allocate an empty index for `n` lanes. Cython has zeroed all fields."""
        if n < 1:
            raise ValueError(f"{n} lanes")
        self.n = n
        self.bits = FIRST_BITS
        self.table = <uint64_t *>calloc(<size_t>1 << FIRST_BITS, sizeof(uint64_t))
        self.all = <uint64_t *>calloc(7 * <size_t>n, sizeof(uint64_t))
        if self.table == NULL or self.all == NULL:
            raise MemoryError
        self.whole = self.all + 2 * n
        self.low_watermark = self.all + 4 * n
        self.deps = self.all + 5 * n
        self.given = self.all + 6 * n

    def __dealloc__(self):
        """Free the full rows, then the segments that hold their blocks, then the tables and scratch space."""
        cdef size_t i
        for i in range(self.keys):
            free(columns_of(self.block(<uint32_t>i).row))
        for i in range(self.segments_room):
            free(self.segments[i])
        free(self.segments)
        free(self.table)
        free(self.old)
        free(self.all)
        free(self.found)

    def lead(self, id_, batch):
        """Register a new instance at its coordinator, and return the dependencies to propose for it (`initDep`).

        They are the highest conflicting slot of each lane.
        """
        cdef int lane = self.check_id(id_)
        cdef uint64_t slot = id_[1]
        if slot <= max(self.all[lane], self.all[self.n + lane], self.low_watermark[lane]):
            raise ValueError(f"{id_} is not above the ids of its lane registered before")
        cdef const unsigned char *packed = framed(batch.data, BATCH_HEADER)
        self.find_conflicts(packed, True)
        self.add(packed, lane, slot)
        return self.deps_tuple()

    def preaccept(self, id_, batch, tuple init_dep not None):
        """Register another replica's instance, and return `init_dep` joined with the conflicts known here.

        The entry for the instance's own lane stays as its coordinator set it.
        """
        cdef int lane = self.check_id(id_)
        self.check_vector(init_dep)
        cdef const unsigned char *packed = framed(batch.data, BATCH_HEADER)
        self.find_conflicts(packed, True)
        self.add(packed, lane, id_[1])
        self.deps[lane] = 0
        raise_to(self.deps, self.given, self.n)
        return self.deps_tuple()

    def register(self, id_, batch):
        """Add an instance to the index, so that later conflicting batches depend on it. Idempotent."""
        cdef int lane = self.check_id(id_)
        cdef const unsigned char *packed = framed(batch.data, BATCH_HEADER)
        self.find_conflicts(packed, True)
        self.add(packed, lane, id_[1])

    def conflicts(self, batch, int skip_lane=-1):
        """Return the conflicts of `batch` without registering it. The entry for `skip_lane` is 0."""
        cdef const unsigned char *packed = framed(batch.data, BATCH_HEADER)
        self.find_conflicts(packed, False)
        if 0 <= skip_lane < self.n:
            self.deps[skip_lane] = 0
        return self.deps_tuple()

    def garbage_collect(self, tuple low_watermark not None):
        """Stop reporting the ids up to `low_watermark` as conflicts.

        Also begin a sweep that frees the keys which only those ids touch, unless a sweep is already running.
        """
        self.check_vector(low_watermark)
        raise_to(self.low_watermark, self.given, self.n)
        if not self.unswept:
            self.unswept = self.keys

    def tidy(self, uint32_t count):
        """Do about `count` keys' worth of pending work: resizing the hash table, or freeing garbage-collected keys.

        Halve the table if it is sparse once all those keys are freed.
        """
        if self.old != NULL:
            self.carry(CARRY * <size_t>count)
        if self.old == NULL and self.unswept:
            self.sweep(count)
            if not self.unswept and self.bits > FIRST_BITS and 8 * self.keys <= <size_t>1 << self.bits:
                self.resize(self.bits - 1)

    def copy(self):
        """Return an independent copy, which shares no memory with this index."""
        cdef ConflictIndex clone = ConflictIndex(self.n)
        cdef uint32_t number
        cdef uint64_t key_hash
        cdef const uint64_t *slots
        cdef int column
        memcpy(clone.all, self.all, 5 * <size_t>self.n * sizeof(uint64_t))
        for number in range(<uint32_t>self.keys):
            clone.room_to_insert(1)
            key_hash = self.block(number).key_hash
            slots = columns_of(self.block(number).row)
            clone.block(clone.look_up(key_hash, True)).row = self.block(number).row if slots == NULL else 0
            for column in range(0 if slots == NULL else 2 * self.n):
                if slots[column]:
                    raise_column(clone.block(number), column, slots[column], self.n)
        clone.unswept = self.unswept
        return clone

    def __len__(self):
        """Return the number of keys in memory."""
        return self.keys

    cdef int check_id(self, id_) except -1:
        """Return the lane of `id_`. Raises ValueError if its lane or slot is out of range."""
        cdef uint64_t slot = slot_of(id_[1]), lane = slot_of(id_[2])
        if lane >= <uint64_t>self.n or slot == 0 or slot == NO_SLOT:
            raise ValueError(f"{id_} has no place in an index of {self.n} lanes")
        return <int>lane

    cdef int check_vector(self, tuple vector) except -1:
        """Validate that `vector` has `n` slots, and copy it into `self.given`."""
        cdef int i
        cdef bint wrong = len(vector) != self.n
        if not wrong:
            for i in range(self.n):
                self.given[i] = slot_of(vector[i])
                wrong |= self.given[i] == NO_SLOT
        if wrong:
            raise ValueError(f"{vector} is not a vector of {self.n} lanes")
        return 0

    cdef tuple deps_tuple(self):
        """Return `self.deps` as a Python tuple."""
        return tuple([self.deps[i] for i in range(self.n)])

    cdef int find_conflicts(self, const unsigned char *packed, bint insert) except -1:
        """Compute the conflicts of a batch into `self.deps`, and the block number of each entry into `self.found`.

        With `insert`, an unknown key gets a new, empty block. Without it, the key's entry in `found` is NO_BLOCK.
        """
        cdef uint32_t n = entry_count(packed), i, count
        cdef const Entry *entries = entry_table(packed)
        cdef int lane
        if insert and self.unswept:
            self.tidy(SWEEP * n)  # sweep before the lookup: it renumbers blocks, which would invalidate `found`
        self.room_to_find(n)
        memset(self.deps, 0, self.n * sizeof(uint64_t))
        for i in range(0, n, CHUNK):
            count = min(<uint32_t>CHUNK, n - i)
            if insert:
                self.room_to_insert(count)
            self.find(entries + i, count, self.found + i, insert)
            self.raise_deps(entries + i, count, self.found + i)
        for lane in range(self.n):
            if self.deps[lane] <= self.low_watermark[lane]:
                self.deps[lane] = 0
        return 0

    cdef void find(self, const Entry *entries, uint32_t count, uint32_t *found, bint insert) noexcept nogil:
        """Look up `count` entries, and store their block numbers in `found`. With `insert`, create missing blocks.

        An entry for the whole state gets NO_BLOCK, and so does an unknown key without `insert`. The first two loops
        only prefetch: the table words, and then the blocks.
        """
        cdef uint64_t word
        cdef uint32_t i
        for i in range(count):
            prefetch(self.first_word(mixed(entries[i].key_hash)))
        for i in range(count):
            word = self.likely_word(mixed(entries[i].key_hash))
            if word:
                prefetch(self.block(<uint32_t>word - 1))
        for i in range(count):
            found[i] = NO_BLOCK if entries[i].flags & WHOLE else self.look_up(entries[i].key_hash, insert)
            if found[i] != NO_BLOCK and columns_of(self.block(found[i]).row) != NULL:
                prefetch(columns_of(self.block(found[i]).row))
                prefetch(columns_of(self.block(found[i]).row) + 2 * self.n - 1)

    cdef inline uint32_t look_up(self, uint64_t key_hash, bint insert) noexcept nogil:
        """Return a key's block number. An unknown key gets a new, empty block with `insert`, and NO_BLOCK without."""
        cdef uint64_t mix = mixed(key_hash)
        cdef size_t at = 0, old_at = 0
        cdef uint32_t number = NO_BLOCK
        cdef bint is_old = self.is_old(mix)
        if not is_old:
            number = self.probe(self.table, self.bits, mix, key_hash, &at)
        if number == NO_BLOCK and self.old != NULL:
            number = self.probe(self.old, self.old_bits, mix, key_hash, &old_at)
        if number != NO_BLOCK or not insert:
            return number
        number = <uint32_t>self.keys
        self.keys += 1
        self.block(number)[0] = Block(key_hash, 0)
        if not is_old:
            self.table[at] = mix >> 32 << 32 | self.keys
        else:
            self.old[old_at] = mix >> 32 << 32 | self.keys
            if old_at < self.carried:  # the probe has wrapped around, to words that the copy has passed
                self.put(self.old[old_at])
        return number

    cdef inline bint is_old(self, uint64_t mix) noexcept nogil:
        """True during a resize, if the copy has not reached the word at which the lookup of this key begins."""
        return self.old != NULL and mix >> (64 - self.old_bits) >= self.carried

    cdef inline const uint64_t *first_word(self, uint64_t mix) noexcept nogil:
        """Return the word at which the lookup of a key begins."""
        if self.is_old(mix):
            return self.old + (mix >> (64 - self.old_bits))
        return self.table + (mix >> (64 - self.bits))

    cdef inline uint64_t likely_word(self, uint64_t mix) noexcept nogil:
        """Guess which table word belongs to a key, for prefetching: the first whose hash bits match `mix`, or 0.

        The guess is not checked against the key's block, which would be a cache miss.
        """
        cdef bint is_old = self.is_old(mix)
        cdef const uint64_t *table = self.old if is_old else self.table
        cdef int bits = self.old_bits if is_old else self.bits
        cdef size_t mask = (<size_t>1 << bits) - 1, i = mix >> (64 - bits)
        while table[i] and (table[i] ^ mix) >> 32:
            i = (i + 1) & mask
        return table[i]

    cdef inline uint32_t probe(
        self, const uint64_t *table, int bits, uint64_t mix, uint64_t key_hash, size_t *at
    ) noexcept nogil:
        """Return the key's block number in `table`. If it is absent, return NO_BLOCK and set `at[0]` to a free word."""
        cdef size_t mask = (<size_t>1 << bits) - 1, i = mix >> (64 - bits)
        cdef uint64_t word = table[i]
        while word:
            if word >> 32 == mix >> 32 and self.block(<uint32_t>word - 1).key_hash == key_hash:
                return <uint32_t>word - 1
            i = (i + 1) & mask
            word = table[i]
        at[0] = i
        return NO_BLOCK

    cdef inline Block *block(self, uint32_t number) noexcept nogil:
        """Return the block with this number, borrowed from its segment. A later `drop` may move or free it."""
        return self.segments[number >> SEGMENT_BITS] + (number & ((1 << SEGMENT_BITS) - 1))

    cdef void raise_deps(self, const Entry *entries, uint32_t count, const uint32_t *found) noexcept nogil:
        """Raise `self.deps` to cover the conflicts of `count` entries, whose block numbers are in `found`.

        Each key has a row with every lane's highest write slot and read slot. A read conflicts with the write slots,
        and a write with both. An entry that touches the whole state uses `self.all` as its row. Every entry is also
        checked against `self.whole`, the row of the commands that touch the whole state.
        """
        cdef int n = self.n
        cdef const uint64_t *slots
        cdef uint64_t row
        cdef uint32_t i
        cdef unsigned char every = READ
        for i in range(count):
            every &= entries[i].flags
            if entries[i].flags & WHOLE:
                slots = self.all
            elif found[i] != NO_BLOCK:
                row = self.block(found[i]).row
                slots = columns_of(row)
                if slots == NULL:
                    if column_of(row) < n:
                        raise_slot(self.deps + column_of(row), row >> SLOT_SHIFT)
                    elif not entries[i].flags & READ:
                        raise_slot(self.deps + column_of(row) - n, row >> SLOT_SHIFT)
                    continue
            else:
                continue
            raise_to(self.deps, slots, n)
            if not entries[i].flags & READ:
                raise_to(self.deps, slots + n, n)
        raise_to(self.deps, self.whole, n)
        if not every:
            raise_to(self.deps, self.whole + n, n)

    cdef int add(self, const unsigned char *packed, int lane, uint64_t slot) except -1:
        """Record that `slot` of `lane` touches each key of a batch.

        `find_conflicts` must have run on the batch with `insert`, so that `self.found` has the block of each key.
        """
        cdef uint32_t n = entry_count(packed), i
        cdef const Entry *entries = entry_table(packed)
        cdef int column
        for i in range(n):
            column = lane + (self.n if entries[i].flags & READ else 0)
            if entries[i].flags & WHOLE:
                raise_slot(self.whole + column, slot)
            else:
                raise_column(self.block(self.found[i]), column, slot, self.n)
            raise_slot(self.all + column, slot)
        return 0

    cdef void sweep(self, size_t count) noexcept nogil:
        """Check the next `count` keys for garbage collection, and drop those with no slot above the low watermark."""
        cdef size_t part, i, _i
        while count and self.unswept:
            part = min(<size_t>CHUNK, count, self.unswept)
            for i in range(1, part + 1):
                self.prefetch_word(<uint32_t>(self.unswept - i))
                self.prefetch_word(<uint32_t>(self.keys - i))
            for _i in range(part):
                self.unswept -= 1
                if not above(self.block(<uint32_t>self.unswept).row, self.low_watermark, self.n):
                    self.drop(<uint32_t>self.unswept)
            count -= part

    cdef inline void prefetch_word(self, uint32_t number) noexcept nogil:
        """Prefetch the hash table word at which the lookup of this block's key begins, since `drop` may need it."""
        prefetch(self.table + (mixed(self.block(number).key_hash) >> (64 - self.bits)))

    cdef void drop(self, uint32_t number) noexcept nogil:
        """Remove a key and free its row. The last block takes over its number, so that the numbers have no gaps."""
        cdef uint32_t last = <uint32_t>self.keys - 1
        self.vacate(self.place_of(number))
        free(columns_of(self.block(number).row))
        if number < last:
            self.table[self.place_of(last)] -= last - number
            self.block(number)[0] = self.block(last)[0]
        self.keys = last
        if last & ((1 << SEGMENT_BITS) - 1) == 0:
            free(self.segments[last >> SEGMENT_BITS])
            self.segments[last >> SEGMENT_BITS] = NULL

    cdef size_t place_of(self, uint32_t number) noexcept nogil:
        """Return the position in `table` of the word that refers to block `number`."""
        cdef size_t mask = (<size_t>1 << self.bits) - 1, at = mixed(self.block(number).key_hash) >> (64 - self.bits)
        while <uint32_t>self.table[at] != number + 1:
            at = (at + 1) & mask
        return at

    cdef void vacate(self, size_t at) noexcept nogil:
        """Empty the table word at `at`, and shift later words back into the hole so that probing still finds them."""
        cdef size_t mask = (<size_t>1 << self.bits) - 1, next_ = (at + 1) & mask
        while self.table[next_]:
            if ((next_ - (self.table[next_] >> (64 - self.bits))) & mask) >= ((next_ - at) & mask):
                self.table[at] = self.table[next_]
                at = next_
            next_ = (next_ + 1) & mask
        self.table[at] = 0

    cdef int room_to_find(self, uint32_t n) except -1:
        """Grow `self.found` so that it holds at least `n` block numbers."""
        if n > self.found_room:
            found = <uint32_t *>realloc(self.found, n * sizeof(uint32_t))
            if found == NULL:
                raise MemoryError
            self.found, self.found_room = found, n
        return 0

    cdef int room_to_insert(self, uint32_t count) except -1:
        """Make room for `count` more keys in the segments and the table, so that `find` never has to allocate."""
        cdef size_t segment = (self.keys + count - 1) >> SEGMENT_BITS
        if segment >= self.segments_room:
            self.more_segments()
        if self.segments[segment] == NULL:
            self.segments[segment] = <Block *>malloc(sizeof(Block) << SEGMENT_BITS)
            if self.segments[segment] == NULL:
                raise MemoryError
        if self.old != NULL:
            self.carry(CARRY * <size_t>count)
        if 2 * (self.keys + count) > <size_t>1 << self.bits:
            self.resize(self.bits + 1)
        return 0

    cdef int more_segments(self) except -1:
        """Roughly double the array of segment pointers. The segments themselves do not move."""
        cdef size_t room = 2 * self.segments_room + 4
        segments = <Block **>realloc(self.segments, room * sizeof(Block *))
        if segments == NULL:
            raise MemoryError
        memset(segments + self.segments_room, 0, (room - self.segments_room) * sizeof(Block *))
        self.segments, self.segments_room = segments, room
        return 0

    cdef int resize(self, int bits) except -1:
        """Begin a resize: allocate a table of 2**bits words, and keep the current table as `old`.

        The previous resize must have finished.
        """
        if bits > LAST_BITS:
            raise MemoryError("the conflict index is full")
        table = <uint64_t *>calloc(<size_t>1 << bits, sizeof(uint64_t))
        if table == NULL:
            raise MemoryError
        self.old, self.old_bits, self.carried = self.table, self.bits, 0
        self.table, self.bits = table, bits
        return 0

    cdef void carry(self, size_t count) noexcept nogil:
        """Copy `count` more words from the old table to the new table. Free the old table after its last word."""
        cdef size_t end = min(self.carried + count, <size_t>1 << self.old_bits)
        cdef uint64_t word
        while self.carried < end:
            word = self.old[self.carried]
            self.carried += 1
            if word:
                self.put(word)
        if end == <size_t>1 << self.old_bits:
            free(self.old)
            self.old = NULL

    cdef inline void put(self, uint64_t word) noexcept nogil:
        """Store a word of the old table in the new one."""
        cdef size_t mask = (<size_t>1 << self.bits) - 1, at = word >> (64 - self.bits)
        while self.table[at]:
            at = (at + 1) & mask
        self.table[at] = word
