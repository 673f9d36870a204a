"""The checksums are those of zlib, which stored data and earlier releases have."""

import zlib
from random import Random

import pytest

from epaxos.runtime.checksum import crc32
from tests.support.sources import forms

FORMS = forms("packing")


def test_every_length_alignment_and_start_gives_the_value_of_zlib() -> None:
    rng = Random(1)
    data = rng.randbytes(1 << 20)
    assert crc32(data) == crc32(bytearray(data)) == zlib.crc32(data)
    for size in range(1500):
        part, start = memoryview(data)[size % 17 :][:size], rng.getrandbits(32)
        assert crc32(part, start) == zlib.crc32(part, start)


@pytest.mark.parametrize("form", FORMS)
def test_byte_sums_are_halves_of_adler32_and_ignore_the_order_of_bytes(form: str) -> None:
    rng, byte_sums = Random(1), FORMS[form].byte_sums
    high, low = tables = rng.randbytes(256), rng.randbytes(256)
    texts = [*map(rng.randbytes, range(0, 1500, 7)), b"\xff" * (40 << 20 if form == "compiled" else 1 << 16)]
    halves = (zlib.adler32(text.translate(table)) & 0xFFFF for text in texts for table in (low, high))
    assert byte_sums(texts, *tables) == b"".join(half.to_bytes(2, "little") for half in halves)
    assert byte_sums([b"ab"], *tables) == byte_sums([b"ba"], *tables) != byte_sums([b"aa"], *tables)
    assert byte_sums([], *tables) == b""
