"""Clusters by hand with spare replicas, for changes of the epoch."""

from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.errors import Rejected
from epaxos.testing.byhand import ByHand, Waiter, append

A, B, C, D, E = range(5)
SECOND_US = 1_000_000


def cluster_of(protocol: str = "epaxos", spare: int = 0, *, compacts: bool = False) -> ByHand:
    kept = 0 if compacts else 1 << 30
    cluster = ByHand(protocol=protocol, preferred=A, spare=spare, batch_age_us=0, log_bytes=kept, away_bytes=kept)
    cluster.heal(2 * SECOND_US)
    return cluster


def outcome(cluster: ByHand, waiter: Waiter) -> bytes | str:
    """Run until the reply or the reason of the rejection is there."""
    cluster.settle()
    for _ in range(200):
        if waiter.replies or waiter.errors:
            break
        cluster.heal(cluster.retry_us)
    (found,) = [*waiter.replies, *waiter.errors]
    assert isinstance(found, bytes | Rejected)
    return found.reason if isinstance(found, Rejected) else found


def write(cluster: ByHand, site: int, text: str = "x") -> None:
    assert outcome(cluster, cluster.submit(site, append("k", text)))[:1] == b":"


def checkpoint(cluster: ByHand, site: int) -> None:
    cluster.submit_packed(site, PACKED_CHECKPOINT, waiter := Waiter())
    assert outcome(cluster, waiter) == b""
    cluster.heal(3 * SECOND_US)
