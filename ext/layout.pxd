"""The layout of packed buffers and batches (epaxos/command.py) for compiled code: read in place, never unpacked.

Nothing here checks anything. A buffer must have passed `check_packed` before pointers into it are used.
"""

from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memcpy

cdef extern from *:
    """
    #if defined(__BYTE_ORDER__) && __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
    #error "packed buffers are little-endian and are read in place: this machine uses the pure-Python fallbacks"
    #endif
    #if defined(__GNUC__) || defined(__clang__)
    /* To GCC a prefetch has no effect, and it drops calls of functions that do nothing else. The empty asm has one. */
    #define EPAXOS_PREFETCH(address) do { \\
        __builtin_prefetch((const void *)(address), 1, 3); \\
        __asm__ __volatile__(""); \\
    } while (0)
    #else
    #define EPAXOS_PREFETCH(address) ((void)0)
    #endif
    """
    void prefetch "EPAXOS_PREFETCH"(const void *address) noexcept nogil


cdef packed struct Entry:
    uint64_t key_hash
    uint32_t offset
    uint16_t key_bytes
    uint8_t op
    uint8_t flags


cdef enum:
    BATCH_HEADER = 24
    PACKED_HEADER = 8
    ENTRY = 16

    READ = 0x01
    CONT = 0x02
    WHOLE = 0x04


cdef inline uint32_t load_u32(const unsigned char *p) noexcept nogil:
    """A little-endian u32 at any alignment."""
    cdef uint32_t value
    memcpy(&value, p, 4)
    return value


cdef inline uint32_t entry_count(const unsigned char *packed) noexcept nogil:
    """How many entries the packed buffer has."""
    return load_u32(packed)


cdef inline uint32_t body_bytes(const unsigned char *packed) noexcept nogil:
    """How long its body is."""
    return load_u32(packed + 4)


cdef inline const Entry *entry_table(const unsigned char *packed) noexcept nogil:
    """Its entries."""
    return <const Entry *>(packed + PACKED_HEADER)


cdef inline const unsigned char *packed_body(const unsigned char *packed) noexcept nogil:
    """Where the offsets of its entries are counted from."""
    return packed + PACKED_HEADER + <size_t>load_u32(packed) * ENTRY


cdef inline uint32_t entry_end(const Entry *table, uint32_t i, uint32_t n, uint32_t body) noexcept nogil:
    """Where the payload of entry `i` of `n` ends, as an offset into the body."""
    return table[i + 1].offset if i + 1 < n else body
