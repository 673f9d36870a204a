"""The read replicas for one placement of the planner: one at each site that has clients but no voter.

A read replica answers stale reads, and rejects all other commands. It is in no quorum and holds no lease. So it changes
the latency of stale reads only, which is the round trip to the nearest replica of either kind.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from epaxos.node.peers.roster import LEARNERS_MAX
from epaxos.topology.matrix import Matrix


@dataclass(frozen=True, kw_only=True)
class ReadReplicas:
    """The read replicas alongside some voters. Latencies are means over the clients, in microseconds."""

    sites: tuple[str, ...]
    stale_read_us: float
    stale_read_without_us: float
    """The latency of a stale read if there are only the voters."""

    def advice(self) -> str:
        """Return the recommendation in sentences."""
        return (
            f"Make those replicas the voters, and put read replicas (`read_replica = true`) at {' '.join(self.sites)}: "
            f"a stale read then takes {self.stale_read_us / 1000:.1f} ms on average, and not "
            f"{self.stale_read_without_us / 1000:.1f} ms. No write waits for a read replica. Its clients send writes "
            "and linearizable reads to the voters."
        )


def place(matrix: Matrix, voters: Sequence[str], weights: Mapping[str, float]) -> ReadReplicas:
    """Return the read replicas for these voters. If `LEARNERS_MAX` are too few, the costliest clients get one first."""
    cost_us = {site: weight * min(matrix.between_us(site, at) for at in voters) for site, weight in weights.items()}
    total = math.fsum(weights.values())
    without_us, sites = math.fsum(cost_us.values()) / total, list[str]()
    while len(sites) < LEARNERS_MAX and any(cost_us.values()):
        sites.append(max(sorted(cost_us, key=matrix.index), key=cost_us.__getitem__))
        cost_us = {site: min(us, weights[site] * matrix.between_us(site, sites[-1])) for site, us in cost_us.items()}
    return ReadReplicas(
        sites=tuple(sorted(sites, key=matrix.index)),
        stale_read_us=math.fsum(cost_us.values()) / total,
        stale_read_without_us=without_us,
    )
