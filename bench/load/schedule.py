"""The commands of an open-loop load and their send times, drawn beforehand. `bench.load.open_loop` sends them."""

import enum
import math
from bisect import bisect
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate
from operator import itemgetter
from random import Random
from typing import Final, NamedTuple

from epaxos.bench.load import ycsb

NOT_APPLIED: Final = frozenset({"BUSY", "REJECTED", "NOQUORUM", "MISCONF", "OOM"})
"""The error codes of a command that was certainly not applied."""

OUTCOME_UNKNOWN: Final = "UNKNOWN"

ZIPF_MAX: Final = 10.0
ZIPF_KEYS_MAX: Final = 1_000_000


@dataclass(frozen=True, kw_only=True)
class Shape:
    """The load at one site. Raises ValueError for impossible values."""

    clients: int
    """Independent arrival streams."""
    rate_per_s: float
    """The commands a second of each client."""
    duration_s: float
    """The time from the first intended send time to the last."""
    even: bool = False
    """True for equal intervals instead of random ones, between the commands that are not on the hot key. A gap between
    their answers is then not a pause of the load."""
    hot_share: float = 0.0
    """The share of the site's commands on the one hot key, to the nearest command."""
    hot_key: bytes = b"hot"
    zipf: float | None = None
    """The exponent by which the other keys are drawn from `zipf_keys` that all sites share: the weight of the k-th is
    1/k to this power. With None each client has keys of its own."""
    zipf_keys: int = 10_000
    scrambled: bool = False
    """True if those keys are drawn as `ycsb.record` does, which has its own exponent."""
    key_space: int = 1 << 40
    """The number of private keys of each client. With few of them a client conflicts with itself."""
    read_share: float = 0.0
    """The share of the site's commands that only read, to the nearest command."""
    read_first: bool = False
    """True if a client reads the keys of each write first."""
    keys: int = 1
    """The number of keys of each command."""
    value_bytes: int = 16
    lanes: int = 4
    """The number of connections of a client, and so of its commands in flight. With too few, commands leave late, which
    counts in their latency. With too many, the replica holds connections that are never used."""
    reply_timeout_s: float = 10.0
    """The time after which a command without a reply counts as unknown. Only faults take that long."""

    def __post_init__(self) -> None:
        for name in ("clients", "rate_per_s", "duration_s", "key_space", "value_bytes", "lanes", "reply_timeout_s"):
            if not 0 < getattr(self, name) < math.inf:
                raise ValueError(f"{name} must be a number more than 0, not {getattr(self, name)}")
        if self.zipf is not None and not (0 <= self.zipf <= ZIPF_MAX and 1 <= self.zipf_keys <= ZIPF_KEYS_MAX):
            raise ValueError(f"Zipf takes an exponent from 0 to {ZIPF_MAX} and from 1 to {ZIPF_KEYS_MAX} keys")
        if self.zipf is not None and self.keys > self.zipf_keys:
            raise ValueError(f"a command cannot have {self.keys} of {self.zipf_keys} keys")
        for name in ("hot_share", "read_share"):
            if not 0 <= getattr(self, name) <= 1:
                raise ValueError(f"{name} is a share between 0 and 1, not {getattr(self, name)}")

    @property
    def commands_per_client(self) -> int:
        return max(1, round(self.rate_per_s * self.duration_s))

    @property
    def commands(self) -> int:
        return self.clients * self.commands_per_client


class Kind(enum.Enum):
    """The kind of access that a command makes to its keys."""

    WRITE = enum.auto()
    READ = enum.auto()
    READ_THEN_WRITE = enum.auto()


class Arrival(NamedTuple):
    """One planned command: its send time in microseconds from the start of the load, and its keys."""

    at_us: int
    key: bytes
    hot: bool
    more: tuple[bytes, ...] = ()
    kind: Kind = Kind.WRITE

    @property
    def keys(self) -> tuple[bytes, ...]:
        return self.key, *self.more


def draw(shape: Shape, site: str, seed: str) -> list[list[Arrival]]:
    """Return the commands of each client of `site` in order of time. The result depends on the arguments alone.

    Unless they are `even`, the arrivals are Poisson with a fixed number: `commands_per_client` times are drawn
    uniformly and sorted. With a fixed number the share of the hot key is exact, and sites and runs are comparable.
    """
    hot, reads = (
        set(Random(f"{seed}/{site}/{name}").sample(range(shape.commands), round(share * shape.commands)))
        for name, share in (("hot", shape.hot_share), ("reads", shape.read_share))
    )
    return [_draw_client(shape, site, client, seed, hot, reads) for client in range(shape.clients)]


@lru_cache(maxsize=1)
def _zipf_sums(exponent: float, keys: int) -> list[float]:
    return list(accumulate((rank + 1) ** -exponent for rank in range(keys)))


def zipf_ranks(shape: Shape, rng: Random, count: int) -> list[int]:
    """Draw different ranks of the shared keys. A rank that is drawn twice gives way to the next free one."""
    ranks: list[int] = []
    for _ in range(count):
        if shape.scrambled:
            rank = ycsb.record(rng.random(), shape.zipf_keys)
        else:
            sums = _zipf_sums(shape.zipf, shape.zipf_keys)
            rank = bisect(sums, rng.random() * sums[-1], hi=len(sums) - 1)
        while rank in ranks:
            rank = (rank + 1) % shape.zipf_keys
        ranks.append(rank)
    return ranks


def _draw_client(shape: Shape, site: str, client: int, seed: str, hot: set[int], reads: set[int]) -> list[Arrival]:
    rng = Random(f"{seed}/{site}/{client}")
    write = Kind.READ_THEN_WRITE if shape.read_first else Kind.WRITE

    def keys(count: int) -> list[bytes]:
        if shape.zipf is not None:
            return [b"zipf:%d" % rank for rank in zipf_ranks(shape, rng, count)]
        return [b"%s:%d:%d" % (site.encode(), client, rng.randrange(shape.key_space)) for _ in range(count)]

    def arrival(number: int, at_us: int) -> Arrival:
        key, *more = [shape.hot_key, *keys(shape.keys - 1)] if number in hot else keys(shape.keys)
        return Arrival(at_us, key, number in hot, tuple(more), Kind.READ if number in reads else write)

    count = shape.commands_per_client
    duration_us = max(1, round(shape.duration_s * 1e6))
    if shape.even:
        phase = rng.random()
        times_us = [int((at + phase) * duration_us / count) for at in range(count)]
        cold = [at for at in range(count) if client * count + at not in hot]
        for number, at in enumerate(cold):
            times_us[at] = int((number + phase) * duration_us / len(cold))
    else:
        times_us = sorted(rng.randrange(duration_us) for _ in range(count))
    return sorted((arrival(client * count + at, at_us) for at, at_us in enumerate(times_us)), key=itemgetter(0))
