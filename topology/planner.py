"""The choice of protocol, number of replicas and sites, by the expected latency of each placement.

Each site has clients with a weight, and some sites have replicas. An EPaxos client uses the nearest replica and waits
for its fast quorum, and for one more round if its command conflicts. A Raft client's command reaches the leader
directly or through the nearest replica, whichever is faster, and waits for a majority there. Processing time is left
out, so a plan compares placements and does not predict figures.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from epaxos.errors import ConfigError
from epaxos.protocols.registry import PROTOCOLS
from epaxos.quorums import MAX_REPLICAS, quorums
from epaxos.topology.bounds import quorum_edge
from epaxos.topology.matrix import Matrix

PLACEMENTS_MAX: Final = 5_000
"""The most placements to try for a number of replicas. Beyond it, a site is added to the best smaller placement."""


@dataclass(frozen=True, kw_only=True)
class Choice:
    """One protocol on replicas at some sites. Latencies are in microseconds."""

    protocol: str
    replicas: tuple[str, ...]
    leader: str | None
    clients_us: dict[str, float]
    """site -> the latency of its clients, without queueing and processing."""
    mean_us: float
    """The mean latency of the clients, by their weights."""

    @property
    def worst_us(self) -> float:
        """The highest latency of any site with clients."""
        return max(self.clients_us.values())

    @property
    def survives(self) -> int:
        """The number of replicas that may be down."""
        return quorums(len(self.replicas)).f


def plan(matrix: Matrix, weights: Mapping[str, float], *, sizes: Sequence[int], conflict: float = 0.0) -> list[Choice]:
    """Return the best placement of each protocol at each number of replicas, the lowest mean latency first.

    `weights` has the share of the clients at each site, and `conflict` is the share of commands that conflict. Raises
    ConfigError for impossible sites, weights or sizes.
    """
    _check(matrix, weights, sizes, conflict)
    found = []
    for protocol in PROTOCOLS:
        smaller: tuple[str, ...] = ()
        for size in sorted(set(sizes)):
            best = min(
                (
                    choice
                    for replicas in _placements(matrix, size, smaller)
                    for choice in _choices(protocol, matrix, replicas, weights, conflict)
                ),
                key=lambda choice: (choice.mean_us, choice.worst_us),
            )
            smaller = best.replicas
            found.append(best)
    return sorted(found, key=lambda choice: (choice.mean_us, len(choice.replicas)))


def advice(choices: Sequence[Choice]) -> str:
    """Return the recommendation in a sentence or two. `choices` are those of `plan`."""
    best = choices[0]
    rival = next((each for each in choices if each.protocol != best.protocol), None)
    words = f"Take {describe(best)}: {best.mean_us / 1000:.1f} ms on the mean, and {best.survives} may be down."
    if rival is not None:
        beside = f"{rival.mean_us / best.mean_us:.2f} times that" if best.mean_us else f"{rival.mean_us / 1000:.1f} ms"
        words += f" The best of {rival.protocol} is {describe(rival)}, {beside}."
    safer = next((each for each in choices if each.survives > best.survives), None)
    if safer is not None:
        words += f" To survive {safer.survives}: {describe(safer)}, {safer.mean_us / 1000:.1f} ms."
    return words


def describe(choice: Choice) -> str:
    """A choice in words."""
    led = f" led from {choice.leader}" if choice.leader else ""
    return f"{choice.protocol}{led} at {' '.join(choice.replicas)}"


def _check(matrix: Matrix, weights: Mapping[str, float], sizes: Sequence[int], conflict: float) -> None:
    for site in weights:
        matrix.index(site)
        if not 0 <= weights[site] < math.inf:
            raise ConfigError(f"the weight of {site} is a number from 0 on, not {weights[site]}")
    if not sum(weights.values()):
        raise ConfigError("there are no clients to plan for: give at least one site a weight above 0")
    most = min(MAX_REPLICAS, len(matrix.sites))
    for size in sizes:
        if not 1 <= size <= most:
            raise ConfigError(f"{size} replicas: 1 to {most} can be placed at the sites of {matrix.name}")
    if not 0 <= conflict <= 1:
        raise ConfigError(f"a share of conflicts lies between 0 and 1, not at {conflict}")


def _placements(matrix: Matrix, size: int, smaller: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    if math.comb(len(matrix.sites), size) <= PLACEMENTS_MAX:
        yield from itertools.combinations(matrix.sites, size)
        return
    free = [site for site in matrix.sites if site not in smaller]
    for more in itertools.islice(itertools.combinations(free, size - len(smaller)), PLACEMENTS_MAX):
        chosen = {*smaller, *more}
        yield tuple(site for site in matrix.sites if site in chosen)


def _choices(
    protocol: str, matrix: Matrix, replicas: tuple[str, ...], weights: Mapping[str, float], conflict: float
) -> Iterator[Choice]:
    """Yield one choice for each possible leader, or a single one for a leaderless protocol."""
    placed = matrix.only(replicas)
    spec = PROTOCOLS[protocol]
    first, second = spec.commit_quorum(len(replicas)), spec.conflict_quorum(len(replicas))
    sites = [site for site, weight in weights.items() if weight]
    if not spec.has_leader:
        at = {
            replica: quorum_edge(placed, replica, first)[0] + conflict * quorum_edge(placed, replica, second)[0]
            for replica in replicas
        }
        seen = {site: min((matrix.between_us(site, replica), at[replica]) for replica in replicas) for site in sites}
        yield _choice(protocol, replicas, None, {site: sum(us) for site, us in seen.items()}, weights)
        return
    for leader in replicas:
        commit_us = quorum_edge(placed, leader, first)[0]
        ways: dict[str, float] = {site: _way_us(matrix, site, leader, replicas) + commit_us for site in sites}
        yield _choice(protocol, replicas, leader, ways, weights)


def _way_us(matrix: Matrix, site: str, leader: str, replicas: tuple[str, ...]) -> int:
    nearest_us, nearest = min((matrix.between_us(site, replica), replica) for replica in replicas)
    return min(matrix.between_us(site, leader), nearest_us + matrix.between_us(nearest, leader))


def _choice(
    protocol: str, replicas: tuple[str, ...], leader: str | None, seen: dict[str, float], weights: Mapping[str, float]
) -> Choice:
    total = sum(weights[site] for site in seen)
    mean_us = sum(us * weights[site] for site, us in seen.items()) / total
    return Choice(protocol=protocol, replicas=replicas, leader=leader, clients_us=seen, mean_us=mean_us)
