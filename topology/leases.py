"""The latency of leased keys: reads and writes for one placement of the planner and a set of leaseholders.

A client reads at its nearest replica, which answers at once if it is a holder. A write takes its usual time, or the
time in which every holder gets it and says so, whichever is longer. Processing and dirty keys are left out.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from epaxos.quorums import quorums
from epaxos.topology.matrix import Matrix
from epaxos.topology.planner import Choice


@dataclass(frozen=True, kw_only=True)
class Leased:
    """The latencies of the keys under a prefix, in microseconds."""

    holders: tuple[str, ...]
    reads_us: dict[str, float]
    """site -> the latency of a read by its clients."""
    writes_us: dict[str, float]
    mean_read_us: float
    """The mean over the clients, by their weights."""
    mean_write_us: float


def leased(matrix: Matrix, choice: Choice, weights: Mapping[str, float], sites: Collection[str]) -> Leased:
    """Return the latencies if the replicas of a choice that stand at these sites are the holders."""
    rtt_us, leader = matrix.between_us, choice.leader
    holders = tuple(each for each in choice.replicas if each in sites)
    reads_us, writes_us = dict[str, float](), dict[str, float]()
    for site, usual_us in choice.clients_us.items():
        near_us, near = min((rtt_us(site, each), each) for each in choice.replicas)
        read_us: float
        if leader is None:
            quorum_us = sorted(rtt_us(near, each) for each in choice.replicas)[
                quorums(len(choice.replicas)).majority - 1
            ]
            read_us, seen_us = near_us + quorum_us, near_us + _seen_us(matrix, near, near, holders)
        else:
            through_us = (rtt_us(site, via) + _seen_us(matrix, via, leader, holders) for via in (near, leader))
            read_us, seen_us = usual_us, min(through_us)
        reads_us[site] = near_us if near in holders else read_us
        writes_us[site] = max(usual_us, seen_us)
    total = math.fsum(weights[site] for site in reads_us)
    read, write = (math.fsum(us * weights[site] for site, us in each.items()) / total for each in (reads_us, writes_us))
    return Leased(holders=holders, reads_us=reads_us, writes_us=writes_us, mean_read_us=read, mean_write_us=write)


def _seen_us(matrix: Matrix, origin: str, proposer: str, holders: Collection[str]) -> float:
    """Return the time in which a write goes from its origin through its proposer to the last holder, and back."""
    rtt_us = matrix.between_us
    ways_us = (rtt_us(origin, proposer) + rtt_us(proposer, each) + rtt_us(each, origin) for each in holders)
    return max(ways_us, default=0) / 2
