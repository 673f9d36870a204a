"""Latencies in a few hundred numbers: a histogram whose buckets grow with their values.

Values are non-negative integers, usually microseconds. Up to 127 each has its own bucket. Above that every doubling is
cut into 64 buckets, and a bucket reports its middle, which is off by at most 1/128 (0.8 %). Histograms of several
replicas or intervals add up exactly.
"""

import copy
import math
import operator
from collections.abc import Iterable, Sequence
from typing import Final

_SUB_BITS: Final = 6
_SUB: Final = 1 << _SUB_BITS
MAX_VALUE: Final = (1 << 40) - 1
"""Twelve days in microseconds. Larger values count as this."""
_BUCKETS: Final = ((MAX_VALUE.bit_length() - _SUB_BITS - 1) << _SUB_BITS) + 2 * _SUB


def _bucket(value: int) -> int:
    shift = value.bit_length() - _SUB_BITS - 1
    return (shift << _SUB_BITS) + (value >> shift) if shift > 0 else value


def _bounds(bucket: int) -> tuple[int, int]:
    """Return the smallest and the largest value of a bucket."""
    shift = max((bucket >> _SUB_BITS) - 1, 0)
    low = (bucket - (shift << _SUB_BITS)) << shift
    return low, low + (1 << shift) - 1


class Histogram:
    """Counts values. `record` and `percentile` are cheap, and only `reset` forgets values."""

    __slots__ = ("_counts", "count", "high", "low", "total")

    count: int
    """The number of values."""
    total: int
    """Their exact sum."""
    low: int
    """The exact smallest value, or 0."""
    high: int
    """The exact largest value, or 0."""

    def __init__(self, values: Iterable[int] = ()) -> None:
        self.reset()
        for value in values:
            self.record(value)

    def reset(self) -> None:
        """Forget all values."""
        self._counts = [0] * _BUCKETS
        self.count = self.total = self.low = self.high = 0

    def record(self, value: int, count: int = 1) -> None:
        """Count `value` `count` times. A negative value counts as 0."""
        if count <= 0:
            return
        if not self.low <= value <= self.high or not self.count:
            value = min(max(value, 0), MAX_VALUE)
            self.low = min(self.low, value) if self.count else value
            self.high = max(self.high, value)
        self._counts[_bucket(value)] += count
        self.count += count
        self.total += value * count

    def copy(self) -> Histogram:
        """Return a histogram of the values so far."""
        other = copy.copy(self)
        other._counts = self._counts.copy()
        return other

    def since(self, earlier: Histogram) -> Histogram:
        """Return a histogram of the values recorded since `earlier` was copied. `low` and `high` are only bounds."""
        other = copy.copy(self)
        other._counts = list(map(operator.sub, self._counts, earlier._counts))
        other.count, other.total = self.count - earlier.count, self.total - earlier.total
        return other

    def percentile(self, percent: float) -> int:
        """Return the value that `percent` % of the values do not exceed (nearest rank), or 0 without values."""
        return self.percentiles((percent,))[0]

    def percentiles(self, percents: Sequence[float]) -> list[int]:
        """Return several percentiles in one pass. `percents` ascend."""
        found: list[int] = []
        seen, bucket = 0, -1
        for percent in percents:
            if not 0 <= percent <= 100:
                raise ValueError(f"{percent} is not a percentage")
            rank = max(math.ceil(self.count * percent / 100), 1)
            while seen < rank <= self.count:
                bucket += 1
                seen += self._counts[bucket]
            found.append(self._middle(bucket) if self.count else 0)
        return found

    def at_most(self, value: int) -> int:
        """Return the number of values up to `value`, its whole bucket included."""
        return sum(self._counts[: _bucket(min(value, MAX_VALUE)) + 1]) if value >= 0 else 0

    def _middle(self, bucket: int) -> int:
        low, high = _bounds(bucket)
        return min(max((low + high) // 2, self.low), self.high)
