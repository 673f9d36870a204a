"""Random numbers that every replica draws alike, since they follow from decided data. They are not secret."""

from __future__ import annotations

import hashlib


class Dice:
    """The random numbers of the running command."""

    __slots__ = ("_drawn", "_header", "_position")

    def __init__(self) -> None:
        self.seed(b"", 0)

    def seed(self, header: bytes, position: int) -> None:
        """Begin the numbers of the command at this position in the batch with this header.

        They cannot continue those of the command before it: some replicas skip a read that others run.
        """
        self._header, self._position, self._drawn = header, position, 0

    def below(self, count: int) -> int:
        """Return a number from 0 to `count` - 1. `count` is at most 2**64."""
        self._drawn += 1
        text = b"%b %d %d" % (self._header, self._position, self._drawn)
        return int.from_bytes(hashlib.blake2b(text, digest_size=16).digest()) % count
