"""The slow clock of `epaxos bench compare --slow N`: a model of a host for each replica, on one host.

All clocks run N times slower, so N replicas fit one core. That alone would also make each processor and disk N times
faster, so threads and syncs are slowed to match. The replicas are the real ones, and do not know of it.

- `hosts` starts a cluster in this way, and gives the benchmark the same clock.
- `clock.c` is the library that slows a replica.
- `relay` delays the links, outside the replicas.
"""
