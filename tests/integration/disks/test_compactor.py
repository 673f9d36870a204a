"""The compacted log leaves the disk in every kind of epoch, at one pace, and the retained log stays readable."""

import pytest

from epaxos.engine.compactor import LOGGED_BYTES, STEP_US
from epaxos.protocols.registry import PROTOCOLS
from epaxos.storage.interface import FreeSpace
from epaxos.testing.byhand import ByHand, append
from epaxos.testing.invariants.common.compaction import OfferedRecords
from epaxos.testing.sim.seeds import run_seed
from tests.support.epochs import SECOND_US, A, B, C, checkpoint, outcome, write
from tests.support.packages import mencius, offering

TIGHT = FreeSpace(10**9, 10**11, 10**11)
FAMILIES = pytest.mark.parametrize("protocol", ["epaxos", "raft"])


def started(protocol, *, step=256, **limits):
    cluster = ByHand(protocol=protocol, preferred=A, batch_age_us=0, erased_entries=step, **{"log_bytes": 0} | limits)
    cluster.heal(2 * SECOND_US)
    return cluster


def stored(cluster, site, text):
    """Return the number of records of a site that have this text. Snapshots do not count."""
    return sum(text in value for key, value in cluster.sites[site].disk.scan(b"", b"\xff") if key[:1] != b"s")


def restart(cluster, site):
    cluster.crash(site)
    cluster.restart(site)


def retained(cluster, site):
    engine = cluster.sites[site].engine
    return [entry.payload for entry in engine.entries(engine.applier.executed.gone.cursor, 100)]


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_compactor_deletes_the_compacted_part_of_an_ended_epoch(protocol, is_restarted):
    """The log is retained for C, which is away, until the epoch has ended and A's disk is tight."""
    cluster = started(protocol, step=2)
    cluster.crash(C)
    for _ in range(9):
        write(cluster, B, "<old>")
    checkpoint(cluster, A)
    write(cluster, B, "<kept>")
    assert outcome(cluster, cluster.change(A, [A, B, C])) == b""
    write(cluster, B, "<new>")
    cluster.heal(SECOND_US)
    assert stored(cluster, A, b"<old>") == 9
    cluster.turn(A, TIGHT)
    cluster.heal(2 * STEP_US)
    assert 0 < stored(cluster, A, b"<old>") < 9
    if is_restarted:
        restart(cluster, A)
    cluster.heal(2 * SECOND_US)
    assert stored(cluster, A, b"<old>") == 0
    restart(cluster, A)
    assert retained(cluster, A) == [b"<kept>", b"<new>"]
    cluster.restart(C)
    cluster.heal(5 * SECOND_US)
    assert len({tuple(each) for each in cluster.states()}) == 1


@FAMILIES
def test_compactor_deletes_a_voters_own_records_once_compaction_is_in_the_pulled_end_of_their_epoch(protocol):
    cluster = started(protocol, log_bytes=3_000)
    for _ in range(5):
        write(cluster, B, "<old>")
    cluster.heal(SECOND_US)
    cluster.crash(C)
    checkpoint(cluster, A)
    write(cluster, B, "<kept>")
    assert outcome(cluster, cluster.change(A, [A, B, C])) == b""
    cluster.restart(C)
    cluster.heal(2 * SECOND_US)
    assert cluster.sites[C].engine.epoch_log.epochs[0].retired_after and stored(cluster, C, b"<old>") == 5
    write(cluster, B, "x" * 3_000)
    cluster.heal(2 * SECOND_US)
    write(cluster, B, "<new>")
    cluster.heal(2 * SECOND_US)
    restart(cluster, C)
    assert stored(cluster, C, b"<old>") == 0
    assert retained(cluster, C) == [b"<kept>", b"x" * 3_000, b"<new>"]


@FAMILIES
def test_compactor_does_not_count_through_the_slots_that_a_fetch_has_replaced(protocol):
    cluster = started(protocol, step=1, away_bytes=0)
    write(cluster, A, "<old>")
    cluster.heal(SECOND_US)
    cluster.crash(C)
    for _ in range(100):
        write(cluster, A)
    checkpoint(cluster, A)
    cluster.restart(C)
    cluster.heal(SECOND_US)
    assert cluster.sites[C].incarnation == 3, "it has fetched a snapshot"
    write(cluster, A, "<later>")
    checkpoint(cluster, A)
    assert stored(cluster, C, b"<old>") == stored(cluster, C, b"<later>") == 0


@FAMILIES
def test_a_replica_that_has_used_half_of_its_reserve_fetches_the_snapshot_that_frees_it(protocol):
    cluster = started(protocol, away_bytes=0)
    write(cluster, A, "<old>")
    cluster.heal(SECOND_US)
    cluster.crash(C)
    write(cluster, A)
    checkpoint(cluster, A)
    cluster.restart(C)
    cluster.turn(C, FreeSpace(10**8, 10**11, 10**11))
    cluster.heal(3 * SECOND_US)
    assert cluster.sites[C].incarnation == 3 and stored(cluster, C, b"<old>") == 0


@pytest.mark.parametrize("event", ["restart", "full disk"])
def test_a_protocol_that_deletes_by_itself_misses_no_compaction(tmp_path, event):
    """It stores a `Compact` with its next execution. A restart comes before one, and a full disk has none by itself."""
    with offering(tmp_path, mencius(), mencius="epaxos_mencius:SPEC"):
        cluster = started("mencius")
        write(cluster, A, "<old>")
        checkpoint(cluster, A)
        assert stored(cluster, A, b"<old>") == 1
        if event == "restart":
            restart(cluster, A)
            cluster.heal(SECOND_US)
            write(cluster, A)
        else:
            cluster.turn(A, FreeSpace(10**8, 10**11, 10**11))
        cluster.heal(3 * SECOND_US)
        assert stored(cluster, A, b"<old>") == 0


@FAMILIES
def test_compactor_deletes_by_time_and_by_the_growth_of_the_log(protocol):
    cluster = started(protocol, step=2)
    cluster.crash(C)
    for _ in range(60):
        write(cluster, A, "<old>")
    checkpoint(cluster, A)
    cluster.turn(A, TIGHT)
    cluster.heal(10 * STEP_US)
    left = stored(cluster, A, b"<old>")
    assert 60 - 2 * 11 <= left <= 60 - 2 * 9
    cluster.submit(A, append("k", "x" * 20 * LOGGED_BYTES))
    cluster.heal(STEP_US)
    assert left - 30 <= stored(cluster, A, b"<old>") <= left - 20


@FAMILIES
def test_seeds_of_the_simulator_delete_instances(monkeypatch, protocol):
    """A simulator that deleted nothing would pass every seed, whatever the compactor does."""
    deleted = []
    judge = OfferedRecords.wrote

    def wrote(self, incarnation, disk, batch):
        judge(self, incarnation, disk, batch)
        deleted.extend(key for key in batch.drops if key[:1] in b"cl" and self._orders[incarnation].scc_of(key))

    monkeypatch.setattr(OfferedRecords, "wrote", wrote)
    for seed in range(10):
        assert run_seed(seed, protocol=protocol, n=3).violations == ()
        if deleted:
            return
    pytest.fail("no seed has deleted an executed instance")
