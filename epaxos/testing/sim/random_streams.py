"""Named generators of random numbers, all from one seed.

Streams are independent of each other and of the order in which they are created. A new draw in one ("disk") leaves the
others ("net", "clock", "workload", "faults", "core.0" …) as they were, so a change of the fault model does not change
every seed.
"""

import hashlib
from collections.abc import Sequence
from random import Random


class RandomStreams:
    """Generators by name, all from one seed. The same name always gives the same generator, in its current state."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self._streams: dict[str, Random] = {}

    def __getitem__(self, name: str) -> Random:
        stream = self._streams.get(name)
        if stream is None:
            digest = hashlib.blake2b(f"{self.seed}/{name}".encode(), digest_size=16).digest()
            stream = self._streams[name] = Random(int.from_bytes(digest, "little"))
        return stream


def chance(rng: Random, probability: float) -> bool:
    """Return True with that probability. Draws once for any probability, so that a setting does not shift the other
    draws."""
    return rng.random() < probability


def pick[T](rng: Random, items: Sequence[T]) -> T:
    """Return one of `items`, by one draw."""
    return items[int(rng.random() * len(items))]


def between(rng: Random, low: int, high: int) -> int:
    """Return an integer low … high, both included, by one draw."""
    return low + int(rng.random() * (high - low + 1))


def log_between(rng: Random, low: int, high: int) -> int:
    """Return an integer low … high (low > 0), each order of magnitude equally likely, by one draw."""
    return int(low * (high / low) ** rng.random())
