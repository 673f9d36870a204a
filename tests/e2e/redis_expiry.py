"""Random commands for two servers that have one clock: the ends of keys pass between them."""

from collections.abc import Callable
from typing import Final

from tests.e2e.redis_clock import SharedClock
from tests.e2e.redis_stream import Stream, Words

_UNITS_MS: Final = {b"ex": 1_000, b"px": 1, b"exat": 1_000, b"pxat": 1}


class Lifetimes(Stream):
    """Commands from a seed, many of them on ends that are near.

    None waits, since the clock stands still meanwhile. None is DBSIZE: both servers count keys that have ended until
    they clean up.
    """

    def __init__(self, seed: int, clock: SharedClock) -> None:
        super().__init__(seed)
        self._clock = clock

    def next(self) -> Words:
        """One more command."""
        words = super().next()
        while words[0][:1] in b"bB" or b"block" in words or words[0].lower() == b"dbsize":
            words = super().next()
        return words

    def _shares(self) -> dict[Callable[[], Words], int]:
        return {**super()._shares(), self._end: 30, self._left: 15, self._stamped: 2}

    def _when(self, unit: bytes) -> bytes:
        if self.rng.random() < 0.1:
            return super()._when(unit)
        ms = self.rng.choice((1, 2, 10, 500, 999, 1_000, 2_000, 5_000, 30_000)) + self.rng.choice((0, 0, 1, -1))
        if unit.endswith(b"at"):
            ms += self._clock.now_ms
        return b"%d" % (ms // _UNITS_MS[unit])

    def _left(self) -> Words:
        """A question that the clock answers."""
        name = self.rng.choice((b"ttl", b"ttl", b"pttl", b"pttl", b"time"))
        return (name,) if name == b"time" else (name, self.key())

    def _stamped(self) -> Words:
        """An entry whose id is the time."""
        return (b"xadd", self.key(b"x"), b"*", self.word(), self.word())
