"""Checks the assumptions on quorum sizes against `epaxos/quorums.py`, by brute force."""

from functools import cache
from itertools import combinations_with_replacement

from tests.proof.interpreter import Interpreter


@cache
def violated_sizes(n: int) -> list[str]:
    """Return the assumptions on sizes that do not hold in a cluster of `n`.

    Renaming replicas changes no assumption. So one pair of sets stands for all pairs that overlap each other and the
    core in the same numbers.
    """
    size = n // 2 + 1
    spec = Interpreter(n, frozenset(range(size)), {})
    pairs = [(a | c, b | d) for a, b in _overlaps(range(size)) for c, d in _overlaps(range(size, n))]
    violated = []
    for name in spec.roles["sizes"]:
        sorts = spec.sorts(name)
        assert sorts in (["Set"], ["Set", "Set"]), f"{name} must be about one or two sets"
        if not all(spec[name](*pair[: len(sorts)]) for pair in pairs):
            violated.append(name)
    return violated


def _overlaps(replicas: range) -> list[tuple[frozenset[int], frozenset[int]]]:
    """Return two subsets for each way to count the replicas in the first only, in both, and in the second only."""
    cuts = combinations_with_replacement(range(len(replicas) + 1), 3)
    return [(frozenset(replicas[:b]), frozenset(replicas[a:c])) for a, b, c in cuts]
