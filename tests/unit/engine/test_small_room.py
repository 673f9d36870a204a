"""The bound on small writes in flight, under each protocol and across a change of epoch."""

import pytest

from epaxos.engine.batching.memory.gauge import FreeMemory
from epaxos.engine.batching.memory.pressure import MemoryFull
from epaxos.engine.epochs.lease_table import LeasedPrefix, LeaseTable
from epaxos.engine.submission import Change, Clock
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.byhand import FOREVER_US, ByHand, Waiter
from tests.support.cases import slow_except
from tests.support.epochs import SECOND_US, A, B, C, D, outcome
from tests.support.kv import command

MIB = 1 << 20
WRITES = 100
CONNECTIONS = 5
WORDS = " ".join(map(str, range(120)))
EACH = pytest.mark.parametrize("protocol", slow_except(PROTOCOLS, "epaxos", "raft"))
SITES = pytest.mark.parametrize("site", [A, B], ids=["leader", "follower"])


def begun(protocol, site):
    cluster = ByHand(protocol=protocol, preferred=A, spare=1)
    cluster.turn(site, MemoryFull(site, "", 600 * MIB), FreeMemory(12 * MIB))
    cluster.heal(2 * SECOND_US)
    cluster.turn(site, *(Clock(peer, 0, 0) for peer in (A, B, C) if peer != site))
    return cluster


def fill(cluster, site, timeout_us=FOREVER_US, prefix=""):
    """Fill the bound while no message arrives. Each connection also numbers its writes in a list of its own."""
    waiters = []
    for at in range(WRITES):
        client = {"connection_id": 1 + at % CONNECTIONS, "timeout_us": timeout_us}
        waiters.append(cluster.submit(site, command(f"zadd {prefix}k{at} {WORDS}"), **client))
        if at % 3 == 0:
            waiters.append(cluster.submit(site, command(f"rpush order{at % CONNECTIONS} {at}"), **client))
        cluster.wait(1_000)
    admission = cluster.sites[site].engine.admission
    assert admission.headroom.small_room_bytes <= 0 < admission.queue.commands
    return waiters


def check(cluster, site, waiters, reader=C):
    """Check for one outcome each, the order of each connection, and that all room is back. Return the errors."""
    cluster.heal(5 * SECOND_US)
    assert all(len(each.replies) + len(each.errors) == 1 for each in waiters)
    admission = cluster.sites[site].engine.admission
    assert (admission.in_flight.small_bytes, admission.in_flight.growing, admission.queue.commands) == (0, 0, 0)
    errors = [error for each in waiters for error in each.errors]
    for at in range(CONNECTIONS):
        found = list(
            map(int, outcome(cluster, cluster.submit(reader, command(f"lrange order{at} 0 -1"))).split()[2::2])
        )
        assert found == (sorted(set(found)) if errors else [n for n in range(0, WRITES, 3) if n % CONNECTIONS == at])
    return errors


@EACH
@SITES
@pytest.mark.parametrize("fault", ["late", "lost", "expired", "crash"])
def test_all_room_comes_back(protocol, site, fault):
    cluster = begun(protocol, site)
    waiters = fill(cluster, site, SECOND_US if fault == "expired" else FOREVER_US)
    if fault == "expired":
        cluster.wait(2 * SECOND_US)
    if fault == "crash":
        cluster.crash(A + B - site)
    if fault != "late":
        cluster.drop()
    assert bool(check(cluster, site, waiters)) == (fault == "expired")
    assert outcome(cluster, cluster.submit(site, command("set last 1"))) == b"+OK\r\n"


@EACH
@SITES
@pytest.mark.parametrize("after", ["epaxos", "raft"])
def test_a_change_of_epoch_passes_the_bound(protocol, site, after):
    cluster = begun(protocol, site)
    cluster.restart(D)
    cluster.heal(2 * SECOND_US)
    waiters = fill(cluster, site)
    queued = cluster.sites[site].engine.outstanding().queued
    change = cluster.change(site, [A, B, D], after)
    cluster.wait(20_000)
    assert cluster.sites[site].engine.outstanding().queued == queued
    assert outcome(cluster, change) == b""
    assert not check(cluster, site, waiters, reader=D)


@EACH
@pytest.mark.parametrize("stays", [True, False])
def test_an_epoch_that_ends_with_a_full_bound_gives_all_room_back(protocol, stays):
    cluster = begun(protocol, B)
    waiters = fill(cluster, B)
    cluster.drop(source=B)
    change = cluster.change(A, [A, B, C] if stays else [A, C])
    for _ in range(100):
        if change.replies:
            break
        cluster.heal(cluster.retry_us, among=[A, C])
    assert change.replies and cluster.sites[B].engine.admission.in_flight.small_bytes >= MIB
    cluster.drop(source=B)
    assert {error.reason for error in check(cluster, B, waiters)} == (set() if stays else {"closed"})


def leased(protocol, site):
    """Return a cluster in which C holds a lease on `eu:`."""
    cluster = begun(protocol, site)
    following = cluster.founding.successor()._replace(leases=LeaseTable((LeasedPrefix(b"eu:", ("C",)),), 2 * SECOND_US))
    cluster.turn(A, Change(waiter := Waiter(), following, FOREVER_US, is_forced=True))
    assert outcome(cluster, waiter) == b""
    cluster.heal(4 * SECOND_US)
    return cluster


@EACH
@SITES
@pytest.mark.parametrize("is_dead", [False, True])
def test_writes_that_wait_for_a_leaseholder_give_their_room_back(protocol, site, is_dead):
    cluster = leased(protocol, site)
    if is_dead:
        cluster.crash(C)
    waiters = []
    for at in range(WRITES):
        waiters.append(cluster.submit(site, command(f"zadd eu:k{at} {WORDS}"), connection_id=10 + at))
        cluster.wait(1_000)
    admission = cluster.sites[site].engine.admission
    assert admission.headroom.small_room_bytes <= 0
    waiters += fill(cluster, site, prefix="eu:")
    cluster.heal(5 * SECOND_US)
    assert not check(cluster, site, waiters, reader=A)
