"""The slow clock of `epaxos bench compare --slow N`: a model of dedicated hosts, on one host.

All clocks run N times slower, so N replicas fit one core. That alone would also make each processor and disk N times
faster, so threads and syncs are slowed to match. The replicas are the real ones, and do not know of it.

- `hosts` starts a cluster in this way, on the links of `harness.wan`, and gives the benchmark the same clock.
- `clock.c` is the library that slows a replica.
"""
