"""The CRC-32 of frames and records, and the sums of a machine's results.

Each byte of a command passes the CRC ten times in a cluster of three.
"""

from __future__ import annotations

import zlib
from struct import pack

from epaxos.accel import choose


def py_byte_sums(texts: list[bytes], high: bytes, low: bytes) -> bytes:
    """Return a little-endian u32 for each text, which does not depend on the order of its bytes.

    Each half is the low half of Adler-32 after a translation by its table: 1 plus the sum of the bytes, modulo 65,521.
    """
    sums = [
        zlib.adler32(each.translate(high)) << 16 & 0xFFFF0000 | zlib.adler32(each.translate(low)) & 0xFFFF
        for each in texts
    ]
    return pack(f"<{len(sums)}I", *sums)


crc32 = choose("checksum", "crc32", zlib.crc32)
byte_sums = choose("checksum", "byte_sums", py_byte_sums)
