# cython: boundscheck=False, wraparound=False, cdivision=True
"""The compiled version of `epaxos/protocols/epaxos/deps.py`; what each method means, and what may be dropped, is said
there.

A key has a *row* of 2n columns: the highest write slot of each lane, then the highest read slot of each lane. Most keys
use one column, and fresh memory is the largest cost of a new key. So a *block* has only the key's hash and one word,
which holds that column and its slot, or else the address of the whole row.

Blocks are numbered and live in segments. The table has 2**bits words and is at most half full: an occupied word is the
number of a block plus one (low 32 bits) under the top half of the mixed hash (high 32 bits), an empty one is 0. So
growing moves eight bytes a key in the order of memory, and probing rarely reads another key's block.

The table changes its size without a pause: the old one stays beside the new one, is looked into second, and is carried
over a little with every registration, before the new one can be full.

A sweep looks at all blocks from the last to the first, and drops those that are forgotten. The last block takes the
place of a dropped one: it was looked at already, or it is new. A sweep rests while there is an old table.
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
    CHUNK = 32  # entries looked up together: their cache misses overlap
    CARRY = 8  # words of the old table carried over for each key that may be new
    SWEEP = 4  # as in deps.py
    SEGMENT_BITS = 12
    FIRST_BITS = 8
    LAST_BITS = 32
    SINGLE = 1  # the lowest bit of a row's word, if the word has a column and a slot. No address is odd
    COLUMN_BITS = 6
    SLOT_SHIFT = 1 + COLUMN_BITS


cdef struct Block:
    uint64_t key_hash
    uint64_t row  # 0 until its first slot is put

cdef uint32_t NO_BLOCK = 0xFFFFFFFF
cdef uint64_t MAX_SLOT = (<uint64_t>1 << 62) - 1
cdef uint64_t NO_SLOT = 0xFFFFFFFFFFFFFFFF


cdef inline uint64_t slot_of(value) except? 0xFFFFFFFFFFFFFFFF:
    """The slot that an int is, or NO_SLOT."""
    cdef uint64_t slot
    try:
        slot = value
    except OverflowError:
        return NO_SLOT
    return slot if slot <= MAX_SLOT else NO_SLOT


cdef inline void raise_to(uint64_t *to, const uint64_t *slots, int n) noexcept nogil:
    """to = max(to, slots), lane by lane."""
    cdef int lane
    for lane in range(n):
        to[lane] = slots[lane] if slots[lane] > to[lane] else to[lane]


cdef inline void put(uint64_t *highest, uint64_t slot) noexcept nogil:
    if highest[0] < slot:
        highest[0] = slot


cdef inline int column_of(uint64_t row) noexcept nogil:
    return row >> 1 & ((1 << COLUMN_BITS) - 1)


cdef inline uint64_t *columns_of(uint64_t row) noexcept nogil:
    """The whole row, or NULL if it has one column at most."""
    return NULL if row & SINGLE else <uint64_t *><uintptr_t>row


cdef inline int put_in(Block *block, int column, uint64_t slot, int n) except -1:
    """Raise one column of a key to `slot`."""
    cdef uint64_t row = block.row
    cdef uint64_t *slots = columns_of(row)
    if slots == NULL:
        if (not row or column_of(row) == column) and not column >> COLUMN_BITS and not slot >> (64 - SLOT_SHIFT):
            put(&block.row, slot << SLOT_SHIFT | column << 1 | SINGLE)
            return 0
        slots = <uint64_t *>calloc(2 * <size_t>n, sizeof(uint64_t))
        if slots == NULL:
            raise MemoryError
        slots[column_of(row)] = row >> SLOT_SHIFT
        block.row = <uintptr_t>slots
    put(slots + column, slot)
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
    return difference >> 63  # slots have 62 bits, so only a difference below 0 has the highest one


cdef class ConflictIndex:
    """See `deps.PyConflictIndex`."""

    cdef int n
    cdef int bits
    cdef size_t keys
    cdef uint64_t *table
    cdef uint64_t *old
    cdef int old_bits
    cdef size_t carried
    cdef size_t unswept
    cdef Block **segments
    cdef size_t segments_room
    cdef uint64_t *all
    cdef uint64_t *whole
    cdef uint64_t *low_watermark
    cdef uint64_t *deps
    cdef uint64_t *given
    cdef uint32_t *found
    cdef size_t found_room

    def __cinit__(self, int n):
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
        """See `deps.PyConflictIndex.lead`."""
        cdef int lane = self.lane_of(id_)
        cdef uint64_t slot = id_[1]
        if slot <= max(self.all[lane], self.all[self.n + lane], self.low_watermark[lane]):
            raise ValueError(f"{id_} is not above the ids of its lane registered before")
        cdef const unsigned char *packed = framed(batch.data, BATCH_HEADER)
        self.look(packed, True)
        self.add(packed, lane, slot)
        return self.vector()

    def preaccept(self, id_, batch, tuple init_dep not None):
        """See `deps.PyConflictIndex.preaccept`."""
        cdef int lane = self.lane_of(id_)
        self.load(init_dep)
        cdef const unsigned char *packed = framed(batch.data, BATCH_HEADER)
        self.look(packed, True)
        self.add(packed, lane, id_[1])
        self.deps[lane] = 0
        raise_to(self.deps, self.given, self.n)
        return self.vector()

    def register(self, id_, batch):
        """See `deps.PyConflictIndex.register`."""
        cdef int lane = self.lane_of(id_)
        cdef const unsigned char *packed = framed(batch.data, BATCH_HEADER)
        self.look(packed, True)
        self.add(packed, lane, id_[1])

    def conflicts(self, batch, int skip_lane=-1):
        """See `deps.PyConflictIndex.conflicts`."""
        cdef const unsigned char *packed = framed(batch.data, BATCH_HEADER)
        self.look(packed, False)
        if 0 <= skip_lane < self.n:
            self.deps[skip_lane] = 0
        return self.vector()

    def garbage_collect(self, tuple low_watermark not None):
        """See `deps.PyConflictIndex.garbage_collect`."""
        self.load(low_watermark)
        raise_to(self.low_watermark, self.given, self.n)
        if not self.unswept:
            self.unswept = self.keys

    def tidy(self, uint32_t count):
        """See `deps.PyConflictIndex.tidy`."""
        if self.old != NULL:
            self.carry(CARRY * <size_t>count)
        if self.old == NULL and self.unswept:
            self.sweep(count)
            if not self.unswept and self.bits > FIRST_BITS and 8 * self.keys <= <size_t>1 << self.bits:
                self.resize(self.bits - 1)

    def copy(self):
        """See `deps.PyConflictIndex.copy`."""
        cdef ConflictIndex clone = ConflictIndex(self.n)
        cdef uint32_t number
        cdef uint64_t key_hash, mix
        cdef const uint64_t *slots
        cdef int column
        cdef size_t at = 0
        memcpy(clone.all, self.all, 5 * <size_t>self.n * sizeof(uint64_t))
        for number in range(<uint32_t>self.keys):
            clone.room_to_insert(1)
            key_hash = self.block(number).key_hash
            mix = mixed(key_hash)
            clone.probe(clone.table, clone.bits, mix, key_hash, &at)
            slots = columns_of(self.block(number).row)
            clone.block(number)[0] = Block(key_hash, self.block(number).row if slots == NULL else 0)
            clone.keys += 1
            clone.table[at] = mix >> 32 << 32 | clone.keys
            for column in range(0 if slots == NULL else 2 * self.n):
                if slots[column]:
                    put_in(clone.block(number), column, slots[column], self.n)
        clone.unswept = self.unswept
        return clone

    def __len__(self):
        return self.keys

    cdef int lane_of(self, id_) except -1:
        """The lane of an id that can be."""
        cdef uint64_t slot = slot_of(id_[1]), lane = slot_of(id_[2])
        if lane >= <uint64_t>self.n or slot == 0 or slot == NO_SLOT:
            raise ValueError(f"{id_} has no place in an index of {self.n} lanes")
        return <int>lane

    cdef int load(self, tuple vector) except -1:
        """given = vector."""
        cdef int i
        cdef bint wrong = len(vector) != self.n
        if not wrong:
            for i in range(self.n):
                self.given[i] = slot_of(vector[i])
                wrong |= self.given[i] == NO_SLOT
        if wrong:
            raise ValueError(f"{vector} is not a vector of {self.n} lanes")
        return 0

    cdef tuple vector(self):
        return tuple([self.deps[i] for i in range(self.n)])

    cdef int look(self, const unsigned char *packed, bint insert) except -1:
        """Set `deps` to what the packed buffer conflicts with, and leave the block of each entry in `found`.

        With `insert` every key of the packed buffer has a block afterwards; otherwise an entry of an unknown key has
        none.
        """
        cdef uint32_t n = entry_count(packed), i, count
        cdef const Entry *entries = entry_table(packed)
        cdef int lane
        if insert and self.unswept:
            self.tidy(SWEEP * n)  # not later: it moves blocks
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
        """The block of each entry: NO_BLOCK for one of the whole state, and for an unknown key without `insert`."""
        cdef uint64_t mix, word
        cdef size_t at = 0, unused = 0
        cdef uint32_t i
        for i in range(count):
            prefetch(self.table + (mixed(entries[i].key_hash) >> (64 - self.bits)))
        for i in range(count):
            word = self.likely_word(mixed(entries[i].key_hash))
            if word:
                prefetch(self.block(<uint32_t>word - 1))
        for i in range(count):
            found[i] = NO_BLOCK
            if entries[i].flags & WHOLE:
                continue
            mix = mixed(entries[i].key_hash)
            found[i] = self.probe(self.table, self.bits, mix, entries[i].key_hash, &at)
            if found[i] == NO_BLOCK and self.old != NULL:
                found[i] = self.probe(self.old, self.old_bits, mix, entries[i].key_hash, &unused)
            if found[i] == NO_BLOCK and insert:
                found[i] = <uint32_t>self.keys
                self.keys += 1
                self.table[at] = mix >> 32 << 32 | self.keys
                self.block(found[i])[0] = Block(entries[i].key_hash, 0)
            elif found[i] != NO_BLOCK and columns_of(self.block(found[i]).row) != NULL:
                prefetch(columns_of(self.block(found[i]).row))
                prefetch(columns_of(self.block(found[i]).row) + 2 * self.n - 1)

    cdef inline uint64_t likely_word(self, uint64_t mix) noexcept nogil:
        """Return the first word of the table with the top half of this mixed hash, or 0. No block is read."""
        cdef size_t mask = (<size_t>1 << self.bits) - 1, i = mix >> (64 - self.bits)
        while self.table[i] and (self.table[i] ^ mix) >> 32:
            i = (i + 1) & mask
        return self.table[i]

    cdef inline uint32_t probe(
        self, const uint64_t *table, int bits, uint64_t mix, uint64_t key_hash, size_t *at
    ) noexcept nogil:
        """The block of a key according to `table`; if it has none, `at` is where its word would go."""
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
        return self.segments[number >> SEGMENT_BITS] + (number & ((1 << SEGMENT_BITS) - 1))

    cdef void raise_deps(self, const Entry *entries, uint32_t count, const uint32_t *found) noexcept nogil:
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
                        put(self.deps + column_of(row), row >> SLOT_SHIFT)
                    elif not entries[i].flags & READ:
                        put(self.deps + column_of(row) - n, row >> SLOT_SHIFT)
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
        """Register a packed buffer whose blocks `look` has found."""
        cdef uint32_t n = entry_count(packed), i
        cdef const Entry *entries = entry_table(packed)
        cdef int column
        for i in range(n):
            column = lane + (self.n if entries[i].flags & READ else 0)
            if entries[i].flags & WHOLE:
                put(self.whole + column, slot)
            else:
                put_in(self.block(self.found[i]), column, slot, self.n)
            put(self.all + column, slot)
        return 0

    cdef void sweep(self, size_t count) noexcept nogil:
        """Look at the next `count` blocks, and drop those that hold nothing above the low watermark."""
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
        prefetch(self.table + (mixed(self.block(number).key_hash) >> (64 - self.bits)))

    cdef void drop(self, uint32_t number) noexcept nogil:
        """Drop a block, and give its number to the last one."""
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
        """Where the word of a block is."""
        cdef size_t mask = (<size_t>1 << self.bits) - 1, at = mixed(self.block(number).key_hash) >> (64 - self.bits)
        while <uint32_t>self.table[at] != number + 1:
            at = (at + 1) & mask
        return at

    cdef void vacate(self, size_t at) noexcept nogil:
        """Empty a word. Later ones that no probe would find behind it move up."""
        cdef size_t mask = (<size_t>1 << self.bits) - 1, next_ = (at + 1) & mask
        while self.table[next_]:
            if ((next_ - (self.table[next_] >> (64 - self.bits))) & mask) >= ((next_ - at) & mask):
                self.table[at] = self.table[next_]
                at = next_
            next_ = (next_ + 1) & mask
        self.table[at] = 0

    cdef int room_to_find(self, uint32_t n) except -1:
        if n > self.found_room:
            found = <uint32_t *>realloc(self.found, n * sizeof(uint32_t))
            if found == NULL:
                raise MemoryError
            self.found, self.found_room = found, n
        return 0

    cdef int room_to_insert(self, uint32_t count) except -1:
        """Make room for `count` more keys, so that `find` need not."""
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
        cdef size_t room = 2 * self.segments_room + 4
        segments = <Block **>realloc(self.segments, room * sizeof(Block *))
        if segments == NULL:
            raise MemoryError
        memset(segments + self.segments_room, 0, (room - self.segments_room) * sizeof(Block *))
        self.segments, self.segments_room = segments, room
        return 0

    cdef int resize(self, int bits) except -1:
        """Begin a table of 2**bits words, while there is no old one."""
        if bits > LAST_BITS:
            raise MemoryError("the conflict index is full")
        table = <uint64_t *>calloc(<size_t>1 << bits, sizeof(uint64_t))
        if table == NULL:
            raise MemoryError
        self.old, self.old_bits, self.carried = self.table, self.bits, 0
        self.table, self.bits = table, bits
        return 0

    cdef void carry(self, size_t count) noexcept nogil:
        """Carry `count` more words of the old table over to the new one; drop it after the last."""
        cdef size_t mask = (<size_t>1 << self.bits) - 1, at
        cdef size_t end = min(self.carried + count, <size_t>1 << self.old_bits)
        cdef uint64_t word
        while self.carried < end:
            word = self.old[self.carried]
            self.carried += 1
            if word:
                at = word >> (64 - self.bits)
                while self.table[at]:
                    at = (at + 1) & mask
                self.table[at] = word
        if end == <size_t>1 << self.old_bits:
            free(self.old)
            self.old = NULL
