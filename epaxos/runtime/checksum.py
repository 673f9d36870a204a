"""The CRC-32 of frames and records, and the sums of a machine's results.

Each byte of a command passes the CRC ten times in a cluster of three. zlib-ng gives the values of zlib, five times as
fast.
"""

from zlib_ng.zlib_ng import crc32

from epaxos._ext.packing import byte_sums

__all__ = ["byte_sums", "crc32"]
