"""The compiled checksums are those of zlib, which stored data and earlier releases have."""

from __future__ import annotations

import zlib
from random import Random

from epaxos.checksum import byte_sums, crc32, py_byte_sums


def test_every_length_alignment_and_start_gives_the_value_of_zlib() -> None:
    rng = Random(1)
    data = rng.randbytes(1 << 20)
    assert crc32(data) == crc32(bytearray(data)) == zlib.crc32(data)
    for size in range(1500):
        part, start = memoryview(data)[size % 17 :][:size], rng.getrandbits(32)
        assert crc32(part, start) == zlib.crc32(part, start)


def test_byte_sums_equal_the_pure_ones_and_ignore_the_order_of_bytes() -> None:
    rng = Random(1)
    tables = rng.randbytes(256), rng.randbytes(256)
    texts = [*map(rng.randbytes, range(1500)), b"\xff" * (40 << 20)]
    assert byte_sums(texts, *tables) == py_byte_sums(texts, *tables)
    assert byte_sums([b"ab"], *tables) == byte_sums([b"ba"], *tables) != byte_sums([b"aa"], *tables)
    assert byte_sums([], *tables) == b""
