"""The sites of the voters and the clients of a cell, and the latency that `epaxos plan` computes for them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from epaxos.bench.load.workload import CellLoad
from epaxos.membership.plan import Plan
from epaxos.protocols.epaxos.fixed_quorum import BOOTSTRAP_US
from epaxos.protocols.registry import EPAXOS, RAFT, ProtocolSpec, spec_of
from epaxos.quorums import MAX_REPLICAS
from epaxos.topology import Matrix, planner
from epaxos.topology.leases import leased

FIXED_WITHIN_US: Final = 2 * BOOTSTRAP_US
"""The time that a new cluster stays idle, at most, to choose the fixed quorum that the plan assumes. Under load that
choice would delay all commands for some round trips, once in the life of the cluster."""


@dataclass(frozen=True, kw_only=True)
class Placement:
    """Voters and clients at some sites of a matrix."""

    voters: tuple[str, ...]
    via: Mapping[str, str]
    """Each site with clients -> the voter to which they send their commands."""
    weights: dict[str, float] = field(default_factory=dict)
    """Each site with clients -> its share of the load. Empty unless the user chose voters or weights."""
    is_leased: bool = False
    """True if the voters read all keys locally."""
    commit_quorum: int | None = None
    """The size of a flexible quorum below the majority."""

    @classmethod
    def everywhere(cls, matrix: Matrix) -> Placement:
        """Return a voter at every site, each with equal clients of its own."""
        return cls(voters=matrix.sites, via={site: site for site in matrix.sites})

    def computed_us(
        self, matrix: Matrix, protocol: str, leader: str | None, load: CellLoad
    ) -> dict[str, Mapping[str, float]]:
        """Return `reads` and `writes` -> site -> the planner's latency. Empty without weights or a model."""
        if not (self.weights and spec_of(protocol).latency):
            return {}
        choices = planner.placed(matrix, self.weights, protocol, self.voters, load.hot_share, self.commit_quorum)
        (choice,) = (each for each in choices if each.leader == leader)
        found = leased(matrix, choice, self.weights, self.voters if self.is_leased else ())
        writes_us = {site: us + found.reads_us[site] * load.read_first for site, us in found.writes_us.items()}
        return {"reads": found.reads_us, "writes": writes_us}


def planned(
    matrix: Matrix,
    spec: ProtocolSpec,
    voters: int | Sequence[str],
    weights: Mapping[str, float],
    *,
    conflict: float,
    is_leased: bool,
    quorum: int | None,
) -> dict[str | None, Placement]:
    """Return each possible leader, or None -> the placement under it, the best first. Raises ConfigError.

    A number of voters stands where the planner puts them. A protocol without a model is placed like Raft or EPaxos.
    Only a flexible one takes the commit `quorum`.
    """
    model = (spec if spec.latency else RAFT if spec.has_leader else EPAXOS).name
    size = voters if isinstance(voters, int) else len(voters)
    if not (spec.is_flexible and 1 <= size <= MAX_REPLICAS and Plan(protocol=spec.name, quorum=quorum).options(size)):
        quorum = None
    if isinstance(voters, int):
        best = planner.plan(matrix, weights, sizes=[voters], conflict=conflict, protocols=[model])
        voters = next(each.replicas for each in best if each.commit_quorum == quorum)
    choices = planner.placed(matrix, weights, model, voters, conflict, quorum)
    shares = {site: weights[site] / math.fsum(weights.values()) for site in matrix.sites if weights.get(site)}

    def via(choice: planner.Choice, site: str) -> str:
        if is_leased:  # a read ends at the nearest voter, wherever the leader is
            return min(choice.replicas, key=lambda voter: matrix.between_us(site, voter))
        return choice.via[site]

    return {
        each.leader: Placement(
            voters=each.replicas,
            via={site: via(each, site) for site in shares},
            weights=shares,
            is_leased=is_leased,
            commit_quorum=quorum,
        )
        for each in choices
    }
