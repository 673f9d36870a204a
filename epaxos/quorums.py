"""All quorum sizes.

`n` replicas survive `f` crashes, and the fast path still works under `e` of them (EPaxos*, OPODIS 2025: `n >= max(2e +
f - 1, 2f + 1)`, `e <= f`).
"""

from functools import cache
from typing import NamedTuple

MAX_REPLICAS = 13


class Quorums(NamedTuple):
    """The sizes for a cluster of `n`. All count the coordinator or recoverer itself."""

    n: int
    f: int
    """The number of crashes that the cluster survives."""
    e: int
    """The number of crashes or disagreeing answers under which the fast path still works."""
    slow: int
    """n - f: the quorum of Accept and of recovery. Any two of them share a replica."""
    fast: int
    """n - e: the fast quorum. Any slow quorum shares enough members with it to recover its decision."""
    majority: int
    """More than half: the quorum of elections and of log replication."""


@cache
def quorums(n: int) -> Quorums:
    """Return the quorums of `n` replicas. Raises ValueError outside 1 … 13."""
    if not 1 <= n <= MAX_REPLICAS:
        raise ValueError(f"a cluster has 1 to {MAX_REPLICAS} replicas, not {n}")
    f = (n - 1) // 2
    e = min(f, (n - f + 1) // 2)
    return Quorums(n=n, f=f, e=e, slow=n - f, fast=n - e, majority=n // 2 + 1)


def meet_every_quorum(voters: int, n: int) -> bool:
    """True if every majority of `n` has one of so many voters. Half of them do. Unlike `quorums`, it takes any `n`."""
    return 2 * voters >= n


class Flexible(NamedTuple):
    """The two quorums of a protocol with a leader. Any two of different kinds share a replica."""

    commit: int
    election: int


def commit_options(n: int) -> dict[int, bytes]:
    """Return the commit quorums that `n` replicas may choose, each with its protocol options. The majority is first.

    One disk alone never commits. A quorum above the majority gains nothing: snapshots and clocks need a majority.
    """
    majority = quorums(n).majority
    return {majority: b""} | {size: bytes([size]) for size in range(2, majority)}


def flexible(n: int, options: bytes) -> Flexible:
    """Return the quorums under one of the `commit_options`. All other options mean majorities."""
    majority = quorums(n).majority
    commit = next((size for size, each in commit_options(n).items() if each == options), majority)
    return Flexible(commit, max(majority, n - commit + 1))
