"""The lowest latency of each protocol at each site of a matrix, in microseconds.

The formulas assume a client beside its replica and no processing time, so no implementation of the protocol can be
faster. The exception is a central site among seven or more voters of EPaxos, which needs no fast quorum. Only the
planner includes that. The quorum sizes come from `epaxos.quorums`.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from epaxos.errors import ConfigError
from epaxos.protocols.registry import ProtocolSpec, spec_of
from epaxos.quorums import MAX_REPLICAS, Quorums, quorums
from epaxos.topology.matrix import Matrix


class Placed(NamedTuple):
    """A leader at `site`, and the mean latency over all sites under it."""

    site: str
    mean_us: float


def quorum_edge(matrix: Matrix, site: str, size: int) -> tuple[int, str]:
    """Return the farthest member of the nearest quorum of `size` replicas, as (round trip in microseconds, name).

    The quorum includes `site`. A command that waits for such a quorum takes at least this round trip."""
    if not 1 <= size <= len(matrix.sites):
        raise ValueError(f"a quorum of {size} among {len(matrix.sites)} sites")
    return (0, site) if size == 1 else matrix.nearest(site)[size - 2]


def optimum_us(matrix: Matrix, site: str) -> int:
    """Return the leaderless optimum: one round trip to the nearest majority, on direct links."""
    return quorum_edge(matrix, site, _sizes(matrix).majority)[0]


def epaxos_fast_us(matrix: Matrix, site: str) -> int:
    """Return the time without conflicts: one round trip to the nearest fast quorum. For 3 and 5 sites: the optimum."""
    return quorum_edge(matrix, site, _sizes(matrix).fast)[0]


def epaxos_slow_us(matrix: Matrix, site: str) -> int:
    """Return the time on the slow path: the fast attempt, then one Accept round to the nearest slow quorum."""
    return epaxos_fast_us(matrix, site) + quorum_edge(matrix, site, _sizes(matrix).slow)[0]


def raft_us(matrix: Matrix, site: str, leader: str) -> int:
    """Return the time with a leader: the round trip to it, plus its own round trip to its nearest majority."""
    return matrix.between_us(site, leader) + optimum_us(matrix, leader)


def leaders(matrix: Matrix) -> list[Placed]:
    """Return every site as the Raft leader, the best mean over all sites first."""
    placed = [Placed(leader, mean_us(matrix, partial(raft_us, matrix, leader=leader))) for leader in matrix.sites]
    return sorted(placed, key=lambda each: each.mean_us)


def best_leader(matrix: Matrix) -> Placed:
    """Return the Raft leader with the lowest mean over all sites."""
    return leaders(matrix)[0]


def worst_leader(matrix: Matrix) -> Placed:
    """Return the Raft leader with the highest mean over all sites."""
    return leaders(matrix)[-1]


def mean_us(matrix: Matrix, bound: Callable[[str], int]) -> float:
    """Return the mean over the sites of `bound(site)`."""
    return sum(bound(site) for site in matrix.sites) / len(matrix.sites)


def protocol_us(protocol: str, matrix: Matrix, site: str, leader: str | None = None) -> int:
    """Return the bound of `protocol` at `site` without conflicts.

    A protocol with a leader is led from `leader`, or from the best-placed site. Raises ConfigError for a protocol that
    is unknown, or has no model of its latency."""
    spec = modelled(protocol)
    us, other = waits_for(protocol, matrix, site, leader)
    if spec.latency == "nearest quorum":
        return us
    return us + quorum_edge(matrix, other, spec.commit_quorum(_sizes(matrix).n))[0]


def waits_for(protocol: str, matrix: Matrix, site: str, leader: str | None = None) -> tuple[int, str]:
    """Return the site for whose answer a command at `site` waits, as (round trip in microseconds, name).

    It is the leader, or the farthest member of the nearest quorum. `leader` and errors are as for `protocol_us`."""
    spec = modelled(protocol)
    if spec.latency == "nearest quorum":
        return quorum_edge(matrix, site, spec.commit_quorum(_sizes(matrix).n))
    if leader is None:
        leader = min(matrix.sites, key=lambda at: mean_us(matrix, partial(protocol_us, protocol, matrix, leader=at)))
    return matrix.between_us(site, leader), leader


def modelled(protocol: str) -> ProtocolSpec:
    """Return the spec of a protocol. Raises ConfigError unless it has a model of its latency."""
    spec = spec_of(protocol)
    if spec.latency is None:
        raise ConfigError(f"{protocol} has no model of its latency: measure it with `epaxos bench compare`")
    return spec


def _sizes(matrix: Matrix) -> Quorums:
    n = len(matrix.sites)
    if n > MAX_REPLICAS:
        raise ConfigError(f"matrix {matrix.name}: {n} sites, but a cluster has at most {MAX_REPLICAS}: choose some")
    return quorums(n)
