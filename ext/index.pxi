# The index of a `Table`: where the cell of each key is. Text of `kv.pyx`, which includes it.
#
# When it becomes too small or too large, another array of places takes over. The entries move there section by section,
# as keys come and go. So no command waits for all of them, nor for all of the new memory: on a virtual machine, the
# first use of a page can take 50 microseconds.

cdef enum:
    SECTION = 512  # places: a page of memory, and where it begins
    KEYS_TO_GROW = 64  # a section moves for so many keys more or less. The last one is five eighths full by then
    KEYS_TO_SHRINK = 8  # the same, if the new array is the smaller one. Keys that come meanwhile must fit into it
    SECTIONS_KEPT = 64  # the memory of so many goes back together


cdef extern from "<sys/mman.h>":
    const int MREMAP_MAYMOVE

cdef extern from *:
    bint unlikely(bint condition) noexcept nogil


cdef struct Places:
    # Open addressing with linear probing, no tombstones. The first bits of a hash name the place where its search
    # begins. From the end of a section the search goes on at the beginning of that section. At most five eighths of all
    # places are taken. So no section is ever full: that is too unlikely by chance, and clients cannot choose keys for
    # it, since the hashes are secret.
    uint64_t *entries  # the upper half of a hash, and the number of its cell from 1; 0 is free
    uint32_t shift  # from a hash to that place


cdef struct Index:
    Places now
    Places next  # what takes over, if it has entries
    uint64_t section  # the first one that has not moved
    uint64_t moved  # hashes below this are in `next`


cdef void *more_memory(void *memory, size_t size, size_t wanted) except NULL:
    """Return memory with the same content, and zeros after it. Nothing is copied: the system moves the pages.

    `munmap` gives it back at once, where `free` may keep it.
    """
    if memory == NULL:
        memory = mmap(NULL, wanted, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)
    else:
        memory = mremap(memory, size, wanted, MREMAP_MAYMOVE)
    if memory == MAP_FAILED:
        raise MemoryError
    return memory


cdef inline size_t bytes_of(const Places *places) noexcept nogil:
    return sizeof(uint64_t) << (64 - places.shift)


cdef inline uint64_t *first_place(const Index *index, uint64_t hash) noexcept nogil:
    """Where the search for a key begins."""
    if unlikely(hash < index.moved):
        return &index.next.entries[hash >> index.next.shift]
    return &index.now.entries[hash >> index.now.shift]


cdef inline uint64_t *following(uint64_t *at) noexcept nogil:
    """Where it goes on."""
    cdef uintptr_t last = SECTION * sizeof(uint64_t) - 1
    return <uint64_t *>(<uintptr_t>at & ~last | <uintptr_t>(at + 1) & last)


cdef inline uint64_t likely_entry(const Index *index, uint64_t hash) noexcept nogil:
    """Return the first entry that has the upper half of this hash, or 0. No key is read."""
    cdef uint64_t *at = first_place(index, hash)
    while at[0] and (at[0] ^ hash) >> 32:
        at = following(at)
    return at[0]


cdef inline void put_in(uint64_t *at, uint64_t entry) noexcept nogil:
    """Put an entry into the first free place."""
    while at[0]:
        at = following(at)
    at[0] = entry


cdef void take_out(const Index *index, uint64_t hash, uint64_t *hole) noexcept nogil:
    """Free the place of this hash. Those after it move up, so that no search ends at the hole."""
    cdef uint32_t shift = index.next.shift if hash < index.moved else index.now.shift
    cdef uint64_t *at = hole
    cdef uint64_t home
    while True:
        at = following(at)
        if not at[0]:
            break
        home = at[0] >> shift
        if (<uintptr_t>at // sizeof(uint64_t) - home) % SECTION >= <uint64_t>(at - hole) % SECTION:
            hole[0] = at[0]
            hole = at
    hole[0] = 0


cdef int replace_index(Index *index, uint32_t shift) except -1:
    """Begin to move all entries to new places."""
    index.next.shift = shift
    index.next.entries = <uint64_t *>more_memory(NULL, 0, bytes_of(&index.next))
    index.section = index.moved = 0
    return 0


cdef void move_section(Index *index) noexcept nogil:
    cdef uint64_t *entries = index.now.entries + index.section * SECTION
    cdef int i
    for i in range(SECTION):
        if entries[i]:
            put_in(&index.next.entries[entries[i] >> index.next.shift], entries[i])
    index.section += 1
    if index.section * SECTION == <uint64_t>1 << (64 - index.now.shift):
        munmap(index.now.entries, bytes_of(&index.now))
        index.now, index.next.entries, index.moved = index.next, NULL, 0
        return
    index.moved = index.section * SECTION << index.now.shift
    if index.section % SECTIONS_KEPT == 0:
        entries = index.now.entries + (index.section - SECTIONS_KEPT) * SECTION
        madvise(entries, SECTIONS_KEPT * SECTION * sizeof(uint64_t), MADV_DONTNEED)


cdef inline int fit_index(Index *index, uint64_t keys) except -1:
    """Take the next step towards an index for so many keys, if one is due."""
    if index.next.entries != NULL:
        if keys % (KEYS_TO_GROW if index.next.shift < index.now.shift else KEYS_TO_SHRINK) == 0:
            move_section(index)
    elif keys > <uint64_t>1 << (63 - index.now.shift):
        replace_index(index, index.now.shift - 1)
    elif keys < <uint64_t>1 << (60 - index.now.shift) and <uint64_t>1 << (62 - index.now.shift) >= SECTION:
        replace_index(index, index.now.shift + 2)
    return 0


cdef int start_index(Index *index) except -1:
    index.now.shift = 55  # one section
    index.now.entries = <uint64_t *>more_memory(NULL, 0, bytes_of(&index.now))
    return 0


cdef void free_index(Index *index) noexcept nogil:
    if index.now.entries != NULL:
        munmap(index.now.entries, bytes_of(&index.now))
    if index.next.entries != NULL:
        munmap(index.next.entries, bytes_of(&index.next))
