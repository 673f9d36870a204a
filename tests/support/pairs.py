"""Draws cases that combine conditions, and counts the pairs of conditions that a generator has reached.

Most bugs that survive tests need two conditions at once. A generator names its dimensions, and the values of each:

    pairs = Pairs(fault=("kill", "full"), size=(1, 4096), tls=(False, True))
    pairs.exclude(fault="full", size=1)
    for case in pairs.cases(seed=1):
        run(**case)
        pairs.count(**case)  # what the run has reached, which may be less than was drawn
    pairs.check()

`check` prints the counts, which `pytest -s` shows.
"""

from collections.abc import Hashable, Iterable, Iterator
from itertools import combinations, product
from random import Random
from typing import Any

from tests.support.watchdog import note_progress

Condition = tuple[str, Hashable]
"""A dimension, and one of its values."""


class Pairs:
    """How often each value of one dimension has met each value of another."""

    def __init__(self, **dimensions: Iterable[Hashable]) -> None:
        self._dimensions = {name: tuple(values) for name, values in dimensions.items()}
        self._counts = {
            pair: 0 for two in combinations(self._dimensions, 2) for pair in product(*map(self._conditions, two))
        }
        self._cases = 0

    def exclude(self, **two: Hashable | list[Hashable]) -> None:
        """Declare that two conditions cannot meet. A list stands for each of its values."""
        assert len(two) == 2
        for values in product(*(each if isinstance(each, list) else [each] for each in two.values())):
            (pair,) = self._pairs(dict(zip(two, values, strict=True)))
            del self._counts[pair]

    def count(self, **case: Hashable) -> None:
        """Note that these conditions have held at once. A dimension that did not apply is left out."""
        for name, value in case.items():
            assert value in self._dimensions[name], f"{name} has no value {value!r}"
        self._cases += 1
        note_progress()
        for pair in self._pairs(case):
            assert pair in self._counts, f"{_text(pair)} was excluded, and has happened"
            self._counts[pair] += 1

    def missing(self, times: int = 1) -> list[tuple[Condition, Condition]]:
        """Return the pairs that were reached less often than `times`."""
        return [pair for pair, count in self._counts.items() if count < times]

    def cases(self, seed: int, *, times: int = 1) -> Iterator[dict[str, Any]]:
        """Yield cases until each pair was counted `times` times. It gives up on pairs that the runs keep missing."""
        rng = Random(seed)
        idle = 0
        while (missing := self.missing(times)) and idle < 100 * times:
            yield self._around(dict(rng.choice(missing)), rng)
            idle = idle + 1 if len(self.missing(times)) == len(missing) else 0

    def check(self) -> None:
        """Print how often each pair was reached, and fail if one never was."""
        print(f"{self._cases} cases, {len(self._counts)} pairs, each at least {min(self._counts.values())} times")
        for one, other in combinations(self._dimensions, 2):
            print(f"{one} with {other} ({', '.join(map(str, self._dimensions[other]))})")
            for row in self._conditions(one):
                counts = (self._counts.get((row, column), "-") for column in self._conditions(other))
                print(f"  {row[1]!s:32}", *(f"{count:>4}" for count in counts))
        assert not self.missing(), f"never reached: {'; '.join(map(_text, self.missing()))}"

    def _around(self, given: dict[str, Hashable], rng: Random) -> dict[str, Hashable]:
        """Complete a case with the values that make the rarest pairs, and no excluded one."""
        for _ in range(100):
            case = dict(given)
            for name in rng.sample(list(self._dimensions), len(self._dimensions)):
                if name not in case:
                    values = rng.sample(self._dimensions[name], len(self._dimensions[name]))
                    case[name] = max(values, key=lambda value: self._rarity((name, value), case))
            if all(pair in self._counts for pair in self._pairs(case)):
                return case
        raise AssertionError(f"the exclusions leave no case with {given}")

    def _rarity(self, new: Condition, case: dict[str, Hashable]) -> float:
        counts = [self._counts.get((new, old), self._counts.get((old, new))) for old in case.items()]
        return -1 if None in counts else sum(1 / (1 + count) ** 2 for count in counts)

    def _conditions(self, name: str) -> list[Condition]:
        return [(name, value) for value in self._dimensions[name]]

    def _pairs(self, case: dict[str, Hashable]) -> Iterator[tuple[Condition, Condition]]:
        return combinations([(name, case[name]) for name in self._dimensions if name in case], 2)


def _text(pair: tuple[Condition, Condition]) -> str:
    return " with ".join(f"{name}={value!r}" for name, value in pair)
