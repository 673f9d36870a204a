"""Paxos, VR and Zab by hand: long transfers, flexible quorums, salvage, and messages that arrive very late.

`EPAXOS_LATE_SEEDS=2000` runs more of the random schedules.
"""

import os
from random import Random

import pytest

from epaxos.command import NOP, Batch
from epaxos.engine.submission import Change
from epaxos.ids import Frontier
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.protocols.interface import Evidence, Heard, PeerDown, PeerUp, ProtocolConfig, Salvaged
from epaxos.protocols.leader import flow
from epaxos.protocols.leader.election import ELECTION
from epaxos.protocols.paxos.messages import Accept
from epaxos.protocols.registry import build
from epaxos.quorums import MAX_REPLICAS, commit_options, flexible
from epaxos.testing.byhand import FOREVER_US, ByHand, InFlightMessage, Waiter, append, get, set_

A, B, C, D, E = range(5)
EACH = pytest.mark.parametrize("protocol", ["paxos", "vr", "zab"])
SECOND_US = 1_000_000


def led(protocol: str, n: int = 3, quorum: int | None = None, **limits: int) -> ByHand:
    """Return a cluster that A leads."""
    cluster = ByHand(n, protocol=protocol, preferred=A, batch_age_us=0, **limits)
    cluster.wake(A, ELECTION)
    cluster.settle()
    if quorum:
        following = cluster.founding.successor(options=commit_options(n)[quorum])
        cluster.turn(A, Change(Waiter(), following, FOREVER_US))
        cluster.heal(SECOND_US)
    assert leaders(cluster) == [A]
    return cluster


def leaders(cluster: ByHand) -> list[int]:
    return [i for i, site in enumerate(cluster.sites) if site.up and site.protocol.status()["role"] == "leader"]


def b_campaigns_after_missing(cluster: ByHand, writes: int) -> None:
    for _ in range(writes):
        cluster.submit(A, append("k", "x"))
        while cluster.flights:
            cluster.drop(target=B)
            cluster.pass_on()
    cluster.crash(A)
    for i in B, C:
        cluster.turn(i, PeerDown(peer=A))
    cluster.wake(B, ELECTION)
    cluster.settle()


@pytest.mark.parametrize("protocol", ["paxos", "vr"])
def test_a_new_leader_fetches_a_long_log_page_by_page(protocol: str) -> None:
    cluster = led(protocol, page_bytes=3 * flow.ENTRY_BYTES)
    b_campaigns_after_missing(cluster, 10)
    assert leaders(cluster) == [B]
    read = cluster.submit(B, get("k"))
    cluster.settle()
    assert read.replies == [b"$10\r\nxxxxxxxxxx\r\n"]


def test_a_paxos_acceptor_campaigns_in_place_of_a_candidate_that_is_far_behind() -> None:
    cluster = led("paxos")
    b_campaigns_after_missing(cluster, INTERNAL_LIMITS.proposer_lag_slots + 1)
    assert leaders(cluster) == [C]


@EACH
def test_a_former_leader_that_is_sending_a_snapshot_does_not_prevent_an_election(protocol: str) -> None:
    cluster = led(protocol)
    cluster.crash(C)
    for _ in range(20):
        cluster.turn(B, Heard(peer=A, is_sending=True))
        cluster.wait(cluster.retry_us)
        cluster.drop()
    assert leaders(cluster) == []
    write = cluster.submit(A, set_("k", "1"))
    for _ in range(100):
        cluster.turn(B, Heard(peer=A, is_sending=True))
        cluster.heal(cluster.retry_us)
    assert write.replies == [b"+OK\r\n"]


def test_flexible_quorums_intersect() -> None:
    for n in range(1, MAX_REPLICAS + 1):
        for size, options in commit_options(n).items():
            commit, election = flexible(n, options)
            assert commit == size >= min(n, 2) and commit + election > n >= election


def test_flexible_paxos_of_five_commits_and_reads_with_two_replicas_and_elects_with_four() -> None:
    cluster = led("paxos", 5, quorum=2)
    for i in C, D, E:
        cluster.crash(i)
    write, read = cluster.submit(B, set_("k", "1")), cluster.submit(B, get("k"))
    cluster.settle()
    assert (write.replies, read.replies) == ([b"+OK\r\n"], [b"$1\r\n1\r\n"])
    for i in A, B:
        cluster.crash(i)
    cluster.drop()
    for i in C, D, E:
        cluster.restart(i)
    read = cluster.submit(C, get("k"))
    cluster.heal(3 * SECOND_US)
    assert leaders(cluster) == read.replies == []
    cluster.restart(B)
    cluster.heal(3 * SECOND_US)
    assert read.replies == [b"$1\r\n1\r\n"]


def salvaged(cluster: ByHand, *sites: int) -> list[Salvaged]:
    configs = [ProtocolConfig(me=i, n=cluster.n, window=1, retry_us=1) for i in sites]
    first, *others = (build(cluster.protocol, each, Random(0), cluster.sites[each.me].disk)[0] for each in configs)
    return list(first.salvage(others, Frontier((0,) * cluster.n, frozenset())))


@EACH
def test_disaster_recovery_from_a_minority_prefers_the_log_entry_of_the_later_leader(protocol: str) -> None:
    cluster = led(protocol)
    cluster.submit(A, set_("k", "old"))
    cluster.drop()
    b_campaigns_after_missing(cluster, 0)
    cluster.submit(B, set_("k", "new"))
    cluster.settle()
    for sites in (A, C), (C, A):
        (found,) = salvaged(cluster, *sites)
        assert isinstance(found.payload, Batch) and b"new" in found.payload.packed


def test_disaster_recovery_from_a_minority_merges_paxos_votes_and_reports_missing_entries() -> None:
    cluster = led("paxos", 5)
    for connection_id, key in enumerate("abc", 1):
        cluster.submit(A, set_(key, "1"), connection_id=connection_id)
    cluster.deliver(cluster.pick(Accept, target=B)[0])
    cluster.deliver(cluster.pick(Accept, target=C)[2])
    found = [(each.payload is NOP, each.evidence) for each in salvaged(cluster, B, C)]
    assert found == [(False, Evidence.ACCEPTED), (True, Evidence.MISSING), (False, Evidence.ACCEPTED)]


def disturb(cluster: ByHand, rng: Random, old: list[InFlightMessage]) -> None:
    """Take one random step. Every message that was ever sent may arrive again."""
    i, peer = rng.sample(range(cluster.n), 2)
    draw = rng.random()
    if draw < 0.72 and cluster.flights:
        flight = rng.choice(cluster.flights)
        old.append(flight)
        (cluster.deliver if rng.random() < 0.85 else cluster.flights.remove)(flight)
    elif draw < 0.72:
        cluster.wait(cluster.retry_us // 2)
    elif draw < 0.84 and old:
        cluster.flights.append(rng.choice(old[-rng.choice((10, 50, 500)) :]))
    elif draw < 0.90:
        cluster.submit(i, append(str(draw), "x"), connection_id=len(old))
    elif draw < 0.96:
        cluster.sync(i)
        (cluster.hold_disk.add if rng.random() < 0.2 else cluster.hold_disk.discard)(i)
    elif draw < 0.985:
        for each in set(range(cluster.n)) - {peer}:
            cluster.turn(each, PeerDown(peer=peer), PeerUp(peer=peer))
        cluster.take(i, cluster.retry_us)
    else:
        cluster.crash(i, lose=False)
        cluster.restart(i)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "n", "quorum"), [("paxos", 3, None), ("paxos", 4, 2), ("vr", 3, None), ("zab", 3, None)]
)
def test_messages_of_earlier_terms_and_incarnations_change_no_decision(
    protocol: str, n: int, quorum: int | None
) -> None:
    small = {"page_bytes": 2 * flow.ENTRY_BYTES, "log_bytes": 0, "away_bytes": 0}
    for seed in range(int(os.environ.get("EPAXOS_LATE_SEEDS", "4"))):
        cluster = led(protocol, n, quorum, checkpoint_bytes=300 if seed % 2 else 1 << 30, **small)
        rng, old = Random(seed), list[InFlightMessage]()
        for _ in range(800):
            disturb(cluster, rng, old)
        cluster.hold_disk.clear()
        for i in range(n):
            cluster.sync(i)
        writes = [cluster.submit(i, append("k", "x"), connection_id=1 << 20) for i in range(n)]
        for _ in range(200):
            cluster.heal(cluster.retry_us)
            if any(each.replies for each in writes) and cluster.states() == cluster.states()[:1] * n:
                break
        else:
            pytest.fail(f"seed {seed} does not converge")
        assert all(len(ways) == 1 for ways in cluster.decided.values()), f"seed {seed}"
