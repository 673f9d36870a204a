"""Region matrices, and the lowest latency of each protocol on them.

`load("gryff5")` or `load("mine.csv")` returns a `Matrix` of round trips. `topology.bounds` computes from it the
latencies that no implementation of a protocol can beat. `epaxos topology` prints both.
"""

from epaxos.topology.files import builtin_names, load
from epaxos.topology.matrix import Matrix

__all__ = ["Matrix", "builtin_names", "load"]
