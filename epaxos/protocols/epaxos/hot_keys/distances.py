"""Which fixed quorum is best for given round trips and a given load. The replicas and `epaxos plan` both ask here.

A batch is *contended* if other sites use its keys at the same time. It then waits for the farthest member of the fixed
quorum. An *outside replica* is one that is not a member. Even its uncontended batches need the agreement of f members,
where f is the number of crashes that the cluster survives (K5). So a fixed quorum speeds up hot keys, but may slow down
other commands. The choice weighs the two by their shares of the load.

A fixed quorum is a bitmap of lanes here, and 0 stands for none. `fixed_quorum` decides when the choice takes effect.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import combinations
from operator import mul
from typing import Final

from epaxos.ids import ReplicaId
from epaxos.protocols.epaxos.kinds import members
from epaxos.protocols.epaxos.peer_hints import NEAR_US
from epaxos.protocols.registry import Prediction
from epaxos.quorums import quorums

SHARE_MIN: Final = 0.01
"""The share of contended commands for which an idle cluster chooses. Less contention is worth no change of epoch."""
GAIN_MIN: Final = 0.03
"""The share of the contended batches' latency that another fixed quorum must save, to be adopted for their sake."""
HARM_US: Final = 5_000
"""The latency that another fixed quorum must save the other batches, over all sites, to be adopted for their sake."""
UNANIMOUS_COST: Final = 1.035
"""The mean time of a contended batch with a fixed quorum, in round trips to its farthest member.

Delays vary, so the batch is held beyond its usual transit time, and some late batches need votes. The figure is fitted
to the simulated links under a light load. So only `predict` uses it, and the choice of the quorum does not.
"""
VOTED_COST: Final = 1.75
"""The measured time of a contended batch without a fixed quorum, in round trips to a fast quorum."""
CENTRAL_COST: Final = 1.125
"""A site schedules all its batches if a fast quorum is this many times as far as its farthest quorum member.

The time for which a scheduled batch is held allows for slow messages, so it may take that much longer.
"""


def is_central(farthest_us: int, fast_us: int) -> bool:
    """True if a site with these round trips, to the farthest quorum member and to a fast quorum, schedules any key.

    That needs seven voters or more. With fewer, a fast quorum is only a majority.
    """
    return CENTRAL_COST * farthest_us < fast_us


class Distances:
    """Estimates the latency of each possible fixed quorum, from the round trips between the replicas that are up."""

    def __init__(self, n: int, rtt_us: Mapping[ReplicaId, Sequence[int]]) -> None:
        self._sizes = quorums(n)
        self._rtt_us = rtt_us
        self._ascending_us = {site: sorted(row) for site, row in rtt_us.items()}
        self._known_us: dict[int, dict[ReplicaId, tuple[float, float]]] = {}

    def latencies_us(self, fixed: int) -> dict[ReplicaId, tuple[float, float]]:
        """Return each site -> the times of an uncontended and of a contended batch there."""
        if fixed not in self._known_us:
            lanes = members(fixed)
            self._known_us[fixed] = {site: self._at_site_us(site, lanes) for site in self._rtt_us}
        return self._known_us[fixed]

    def is_near(self, site: ReplicaId) -> bool:
        """True if a site has a majority within `NEAR_US`, so that it never schedules a batch."""
        return self._ascending_us[site][self._sizes.slow - 1] < NEAR_US

    def _at_site_us(self, site: ReplicaId, lanes: Sequence[ReplicaId]) -> tuple[float, float]:
        """Return the two times at one site.

        If the site `is_near`, its contended batch takes a round trip to a fast quorum, and then one to a majority.
        """
        sizes = self._sizes
        fast_us = self._ascending_us[site][sizes.fast - 1]
        slow_us = self._ascending_us[site][sizes.slow - 1]
        members_us = sorted(map(self._rtt_us[site].__getitem__, lanes))
        immediate_us = max(fast_us, members_us[sizes.f - 1]) if lanes and site not in lanes else fast_us
        if self.is_near(site):
            return immediate_us, fast_us + slow_us
        if not lanes:
            return immediate_us, VOTED_COST * fast_us
        return members_us[-1] if is_central(members_us[-1], fast_us) else immediate_us, members_us[-1]

    def cost_us(self, fixed: int, share: float, sites: Iterable[ReplicaId] | None = None) -> float:
        """Return the sum of the mean latencies of these sites, or of all, at this share of contended commands."""
        found = self.latencies_us(fixed)
        times_us = found.values() if sites is None else map(found.__getitem__, sites)
        return sum([(1 - share) * cold_us + share * hot_us for cold_us, hot_us in times_us])

    def harms(self, fixed: int, other: int) -> bool:
        """True if uncontended batches are clearly slower under `fixed` than under `other`."""
        return self.cost_us(fixed, 0) > self.cost_us(other, 0) + HARM_US

    def best(self, eligible: Sequence[ReplicaId], share: float) -> int:
        """Return the fixed quorum of these replicas that has the least `cost_us`.

        All sites count alike, so that the quorum does not follow the clients about. Thirteen voters have 1,716
        majorities, and working them all out would stall the replica. So most are ruled out by a lower bound.
        """
        choices = map(sum, combinations([1 << site for site in eligible], self._sizes.slow))
        bounds_us = map(sum, zip(*(self._bounds_us(site, eligible, share) for site in self._rtt_us), strict=True))
        best = 0
        least_us = self.cost_us(best, share)
        for bound_us, fixed in sorted(zip(bounds_us, choices, strict=True)):
            if bound_us > least_us:
                break
            least_us, best = min((least_us, best), (self.cost_us(fixed, share), fixed))
        return best

    def _bounds_us(self, site: ReplicaId, eligible: Sequence[ReplicaId], share: float) -> Iterable[float]:
        """Return a lower bound of one site's mean latency under each majority. It depends on the farthest member."""
        row = [self._rtt_us[site][each] for each in eligible]
        lower_us = {us: min(us, self._ascending_us[site][self._sizes.fast - 1]) for us in row}
        bounds_us = lower_us if self.is_near(site) else {us: (1 - share) * lower_us[us] + share * us for us in row}
        return map(bounds_us.__getitem__, map(max, combinations(row, self._sizes.slow)))

    def is_worthwhile(self, present: int, other: int, share: float, busy: Collection[ReplicaId]) -> bool:
        """True if `other` clearly speeds up one kind of batch, and does not slow the `busy` sites on the whole."""
        gains = self.cost_us(other, 1) < (1 - GAIN_MIN) * self.cost_us(present, 1) or self.harms(present, other)
        return gains and self.cost_us(other, share, busy) <= self.cost_us(present, share, busy)


def predict(rtt_us: Sequence[Sequence[int]], share: float, busy: Collection[ReplicaId] | None = None) -> Prediction:
    """Return the outcome of a cluster's two choices: while it is idle, and then under this share of contention.

    `busy` has the replicas that get commands, and by default all do.
    """
    sites = range(len(rtt_us))
    distances = Distances(len(sites), dict(enumerate(rtt_us)))
    fixed = 0
    for contended, loaded in ((SHARE_MIN, ()), (max(SHARE_MIN, share), sites if busy is None else busy)):
        best = distances.best(sites, contended)
        if distances.is_worthwhile(fixed, best, contended, loaded):
            fixed = best
    uncontended_us, contended_us = zip(*distances.latencies_us(fixed).values(), strict=True)
    costs = (UNANIMOUS_COST if fixed and not distances.is_near(site) else 1 for site in sites)
    return Prediction(members(fixed), uncontended_us, tuple(map(mul, costs, contended_us)))
