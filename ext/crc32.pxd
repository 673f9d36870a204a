"""The CRC-32 of zlib for compiled code. Processors with carry-less multiplication fold the data first."""

from libc.stdint cimport uint32_t

cdef extern from *:
    """
    #if defined(__x86_64__) && defined(__GNUC__)
    #include <immintrin.h>
    #define epaxos_can_fold() __builtin_cpu_supports("pclmul")
    /* Move the two halves of 16 bytes forward, and add the bytes that stand there. */
    #define epaxos_fold(sum, factors, there) \\
        (_mm_clmulepi64_si128(sum, factors, 0x00) ^ _mm_clmulepi64_si128(sum, factors, 0x11) ^ (there))
    /* Take in bytes by halves, with a table that fits one cache line. */
    static inline uint32_t epaxos_crc32_bytes(uint32_t state, const unsigned char *data, size_t size) {
        static const uint32_t table[16] = {
            0x00000000, 0x1DB71064, 0x3B6E20C8, 0x26D930AC, 0x76DC4190, 0x6B6B51F4, 0x4DB26158, 0x5005713C,
            0xEDB88320, 0xF00F9344, 0xD6D6A3E8, 0xCB61B38C, 0x9B64C2B0, 0x86D3D2D4, 0xA00AE278, 0xBDBDF21C,
        };
        while (size--) {
            state ^= *data++;
            state = state >> 4 ^ table[state & 15];
            state = state >> 4 ^ table[state & 15];
        }
        return state;
    }
    /* Fold whole blocks of 128 bytes into `sum`, two lanes with each instruction. It holds the first 16 bytes before.
       x^992 and x^1056 move by 128 bytes. */
    __attribute__((target("pclmul,avx2,vpclmulqdq")))
    static void epaxos_fold_wide(__m128i *sum, const __m256i *at, size_t blocks, __m128i near) {
        const __m256i far = _mm256_broadcastsi128_si256(_mm_set_epi64x(0x14a7fe880, 0x1e88ef372));
        __m256i sums[4];
        for (int i = 0; i < 4; i++) sums[i] = _mm256_loadu_si256(at++);
        sums[0] = _mm256_inserti128_si256(sums[0], *sum, 0);
        while (--blocks) {
            __builtin_prefetch(at + 32), __builtin_prefetch(at + 34);
            for (int i = 0; i < 4; i++)
                sums[i] = _mm256_clmulepi64_epi128(sums[i], far, 0x00) ^ _mm256_clmulepi64_epi128(sums[i], far, 0x11)
                    ^ _mm256_loadu_si256(at++);
        }
        *sum = _mm_setzero_si128();
        for (int i = 0; i < 4; i++) {
            *sum = epaxos_fold(*sum, near, _mm256_extracti128_si256(sums[i], 0));
            *sum = epaxos_fold(*sum, near, _mm256_extracti128_si256(sums[i], 1));
        }
    }
    /* Reduce the data to 16 bytes with the same remainder. The factors are powers of x modulo the polynomial,
       bit-reflected: x^480 and x^544 move by 64 bytes, x^96 and x^160 by 16. */
    __attribute__((target("pclmul")))
    static uint32_t epaxos_crc32(const void *data, size_t size, uint32_t value) {
        const __m128i far = _mm_set_epi64x(0x1c6e41596, 0x154442bd4), near = _mm_set_epi64x(0x0ccaa009e, 0x1751997d0);
        const __m128i *at = (const __m128i *)data, *end = at + size / 16;
        __m128i sums[4];
        if (at == end) return ~epaxos_crc32_bytes(~value, (const unsigned char *)data, size);
        sums[0] = _mm_loadu_si128(at++) ^ _mm_cvtsi32_si128((int)~value);
        if (size >= 1024 && __builtin_cpu_supports("vpclmulqdq") && __builtin_cpu_supports("avx2")) {
            epaxos_fold_wide(sums, (const __m256i *)data, size / 128, near);
            at += size / 128 * 8 - 1;
        } else if (end - at >= 3) {
            for (int i = 1; i < 4; i++) sums[i] = _mm_loadu_si128(at++);
            while (end - at >= 4)
                for (int i = 0; i < 4; i++) sums[i] = epaxos_fold(sums[i], far, _mm_loadu_si128(at++));
            for (int i = 1; i < 4; i++) sums[0] = epaxos_fold(sums[0], near, sums[i]);
        }
        while (at < end) sums[0] = epaxos_fold(sums[0], near, _mm_loadu_si128(at++));
        value = epaxos_crc32_bytes(0, (const unsigned char *)sums, 16);
        return ~epaxos_crc32_bytes(value, (const unsigned char *)end, size % 16);
    }
    #else
    #define epaxos_can_fold() 0
    #define epaxos_crc32(data, size, value) 0
    #endif
    """
    bint can_fold "epaxos_can_fold"()
    uint32_t folded "epaxos_crc32"(const void *data, size_t size, uint32_t value)

cdef extern from "Python.h":
    object PyMemoryView_FromMemory(char *data, Py_ssize_t size, int flags)
    const int PyBUF_READ

cdef extern from *:
    """
    static PyObject *epaxos_by_zlib(PyObject *view, uint32_t value) {
        static PyObject *zlib; /* an import costs more than the checksum of a frame */
        if (!zlib && !(zlib = PyImport_ImportModule("zlib"))) return NULL;
        return PyObject_CallMethod(zlib, "crc32", "OI", view, (unsigned int)value);
    }
    """
    object by_zlib "epaxos_by_zlib"(object view, uint32_t value)


cdef inline uint32_t crc32_of(const void *data, size_t size, uint32_t value) except? 0:
    """Continue the checksum `value` over these bytes."""
    if can_fold():
        return folded(data, size, value)
    return by_zlib(PyMemoryView_FromMemory(<char *>data, size, PyBUF_READ), value)
