# The executor's hash table from a key's hash to the nodes that touch the key. `scc.pyx` includes this file. It uses
# open addressing with linear probing, and no tombstones. The pure twin is the dict `PyGraphExecutor._keys`.
#
# Most keys are touched by a single node and need no key index. So the value of a key is a *tagged pointer*: an address
# with flags in its two lowest bits, which alignment leaves free.
#
# - 0: the bucket is empty.
# - A `Node` address, plus WRITES if that node writes the key: only this node touches the key. The address is borrowed
#   from `GraphExecutor.nodes`.
# - A `KeyIndex` address plus INDEXED: several nodes have touched the key. The bucket owns the key index.
#
# All functions here borrow their pointer arguments.

cdef enum:
    INDEXED = 1  # tag bit: the address is a KeyIndex, and not a Node
    WRITES = 2  # tag bit, only on a Node address: the node writes the key

    CHUNK = 32  # how many keys are prefetched together, so that their cache misses overlap
    AHEAD = 16  # how many entries ahead `GraphExecutor.target` prefetches
    LEAST_BITS = 10  # the table never shrinks below 2**LEAST_BITS buckets


cdef struct Bucket:
    uint64_t key_hash  # the 64-bit hash that stands for the key. Meaningless in an empty bucket
    uintptr_t tagged_ptr  # 0, a borrowed Node address, or an owned KeyIndex address: see the top of this file


cdef struct Table:
    Bucket *buckets  # an array of 2**bits buckets. Owned; `GraphExecutor.__dealloc__` frees it
    size_t count  # the number of occupied buckets
    int bits  # log2 of the number of buckets


cdef inline void prefetch_keys(const Table *table, const Entry *entries, uint32_t count) noexcept nogil:
    """Ask the CPU to load the home buckets of `count` batch entries into its cache."""
    cdef uint32_t i
    for i in range(count):
        prefetch(table.buckets + (mixed(entries[i].key_hash) >> (64 - table.bits)))


cdef inline Bucket *find(const Table *table, uint64_t key_hash) noexcept nogil:
    """Return the key's bucket, or the empty bucket where it would go. Valid until the next `clear` or `resize_for`."""
    cdef size_t mask = (<size_t>1 << table.bits) - 1
    cdef size_t at = mixed(key_hash) >> (64 - table.bits)
    while table.buckets[at].tagged_ptr and table.buckets[at].key_hash != key_hash:
        at = (at + 1) & mask
    return table.buckets + at


cdef void clear(Table *table, Bucket *bucket) noexcept nogil:
    """Empty `bucket`, and shift later keys back into the hole so that probing still finds them.

    If the bucket owned a key index, the caller must have freed it.
    """
    cdef size_t mask = (<size_t>1 << table.bits) - 1
    cdef size_t hole = bucket - table.buckets, at = hole, home
    while True:
        at = (at + 1) & mask
        if not table.buckets[at].tagged_ptr:
            break
        home = mixed(table.buckets[at].key_hash) >> (64 - table.bits)
        if ((at - home) & mask) >= ((at - hole) & mask):
            table.buckets[hole] = table.buckets[at]
            hole = at
    table.buckets[hole].tagged_ptr = 0
    table.count -= 1


cdef int resize_for(Table *table, size_t keys) except -1:
    """Resize the table for `keys` keys: grow it if it would be over half full, shrink it if under 1/32 full."""
    cdef int bits = table.bits
    while 2 * keys > <size_t>1 << bits:
        bits += 1
    while bits > LEAST_BITS and 32 * keys < <size_t>1 << bits:
        bits -= 1
    if bits == table.bits:
        return 0
    cdef Bucket *old = table.buckets
    cdef size_t size = <size_t>1 << table.bits, i
    buckets = <Bucket *>calloc(<size_t>1 << bits, sizeof(Bucket))
    if buckets == NULL:
        raise MemoryError
    table.buckets, table.bits = buckets, bits
    for i in range(size):
        if old[i].tagged_ptr:
            find(table, old[i].key_hash)[0] = old[i]
    free(old)
    return 0
