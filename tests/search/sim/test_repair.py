"""Records are damaged at random under all five protocols, also while a replica is down. Engines run by hand.

Half of the records were damaged and repaired once before. After a repair a restart reads no damaged record, and no
acknowledged write is lost. `python -m tests.search.sim.test_repair N` runs N seeds.
"""

import random
import sys
from itertools import islice
from unittest.mock import patch

import pytest

from epaxos.engine.apply.applied_log import CUT, RESULTS, scc_key
from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.engine.epochs.record_keys import protocol_log, protocol_prefix
from epaxos.engine.snapshot import repair
from epaxos.engine.snapshot.backups import Pin, Unpin
from epaxos.engine.snapshot.snapshots import Snapshots, part_key, snapshot_of
from epaxos.engine.submission import Damaged, Scrubbed
from epaxos.errors import StorageError
from epaxos.ids import PeerId
from epaxos.messages import Fetch, FetchAny, Kept, Part
from epaxos.protocols.interface import Receive
from epaxos.protocols.leader.entries import SUMMARY_KEY, entry_key
from epaxos.protocols.paxos.messages import Prepare
from epaxos.storage.damage import is_corrupt, scan_garbage
from epaxos.storage.interface import WriteBatch
from epaxos.storage.memory import MemoryDisk
from epaxos.storage.records import END_OF_KEYS
from epaxos.testing.byhand import ByHand, Waiter, get, set_
from tests.support.fetching import INTACT, balance, begun, checkpoint, left_behind, run, status

PROTOCOLS = ("epaxos", "raft", "paxos", "vr", "zab")
RETAINING = {"log_bytes": 1 << 20, "away_bytes": 1 << 20}


def corrupt(cluster, i, key):
    cluster.sites[i].disk.damage(key)
    cluster.turn(i, Damaged(key))


def corrupt_briefly(cluster, i, key):
    """Let a record read wrong once. Its repair ends without a compaction, so the replica still needs the record."""
    cluster.corrupt(i, key)
    cluster.find(i, key)
    cluster.corrupt(i, key, None)
    cluster.turn(i, Scrubbed())  # this scrub has found the damage
    cluster.turn(i, Scrubbed())
    assert key not in pending(cluster, i)


def is_stored(cluster, i, key):
    disk = cluster.sites[i].disk
    return is_corrupt(disk, key) or disk.get(key) is not None


def pending(cluster, i):
    return set(cluster.sites[i].engine.repair.pending)


def is_reported(cluster, i, key):
    """True if the replica is repairing the record, or no longer needs it."""
    return key in pending(cluster, i) or cluster.sites[i].engine.repair._is_garbage(key)


def replaceable(cluster, i):
    """Return the keys of the parts of snapshots and of the log."""
    disk = cluster.sites[i].disk
    keys = [key for key, _ in scan_garbage(disk, b"", END_OF_KEYS) if key != CUT and not is_corrupt(disk, key)]
    return [key for key in keys if snapshot_of(key) or (key[:1] in b"aicl" and len(key) > 1) or key[:2] in b"ev ep"]


def damage_some(cluster, i, rng):
    """Damage one or two records of a replica, and yield their keys."""
    keys = [key for key in replaceable(cluster, i) if not key.startswith(b"ev") or len(key) > 12]
    for key in rng.sample(keys, rng.randrange(1, 3)):
        if rng.random() < 0.5:
            corrupt_briefly(cluster, i, key)
        if not is_stored(cluster, i, key):  # the repair of the other record has deleted it
            assert cluster.sites[i].engine.repair._is_garbage(key), f"{key!r} is needed, and was deleted"
            continue
        corrupt(cluster, i, key)
        assert is_reported(cluster, i, key), f"the damage to {key!r} is ignored"
        yield key


def run_seed(seed):
    rng, written, damaged = random.Random(seed), {}, []
    protocol = PROTOCOLS[seed % 5]
    cluster = ByHand(3, protocol=protocol, **(RETAINING if rng.random() < 0.8 else {"log_bytes": 0, "away_bytes": 0}))
    run(cluster, 3)

    def write(sites):
        for _ in range(rng.randrange(1, 6)):
            key = f"k{len(written)}"
            written[key] = cluster.submit(rng.choice(sites), set_(key, "v"))
            cluster.settle()
        run(cluster, 1)

    for _ in range(rng.randrange(4)):
        write([0, 1, 2])
        checkpoint(cluster, at=rng.randrange(3))
    if rng.random() < 0.3:
        write([0, 1, 2])
        cluster.change(0)
        run(cluster, 4)
    write([0, 1, 2])
    up = rng.sample(range(3), rng.choice((2, 3)))
    for i in {0, 1, 2} - set(up):
        cluster.crash(i)
        run(cluster, 4)
    for i in up:
        damaged += [(i, key) for key in damage_some(cluster, i, rng)]
    if rng.random() < 0.5:
        write(up)
    for _ in range(300):
        if not any(pending(cluster, i) for i in up):
            break
        cluster.heal(cluster.retry_us * (1 + 100_000 // cluster.retry_us))
    assert not any(pending(cluster, i) for i in up), f"seed {seed}: damage is not repaired within its bound"
    for i in up:
        cluster.crash(i)
    for i in range(3):
        cluster.restart(i)
    for i, key in damaged:
        is_gone = not is_stored(cluster, i, key)  # as in an ended epoch that compaction has not left yet
        assert is_gone or cluster.sites[i].engine.repair._is_garbage(key), f"seed {seed}: the repair was not stored"
    run(cluster, 8)
    for i in range(3):
        acknowledged = [key for key, waiter in written.items() if waiter.replies]
        read = cluster.submit(i, *map(get, acknowledged))
        run(cluster, 2)
        assert acknowledged and b"".join(read.replies) == b"$1\r\nv\r\n" * len(acknowledged), f"seed {seed}"


@pytest.mark.parametrize("seed", range(20))
def test_all_replicas_restart_with_every_acknowledged_write_after_a_repair(seed):
    run_seed(seed)


def test_the_repair_test_catches_a_repair_that_is_reported_before_it_is_durable(monkeypatch):
    def on_compaction(self, now_us, step=repair.Repair.step):
        self.pending = {key: 0 if self._is_garbage(key) else scc for key, scc in self.pending.items()}
        return step(self, now_us) and None

    monkeypatch.setattr(repair.Repair, "step", on_compaction)
    # As under a package's protocol. Otherwise the compaction would be stored before the next step of the repair.
    monkeypatch.setattr("epaxos.engine.compactor.Compactor._awaits_execution", lambda self: True)
    with pytest.raises(AssertionError, match="was not stored"):
        for seed in range(20):
            run_seed(seed)


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
def test_a_repair_waits_for_pins_and_keeps_the_log_after_the_damaged_record(protocol):
    cluster = begun(protocol, **RETAINING)
    cluster.turn(0, Pin(PeerId(99), 0))
    checkpoint(cluster, 3)
    corrupt(cluster, 0, key := replaceable(cluster, 0)[0])
    run(cluster, 5)
    assert (pending(cluster, 0), status(cluster, 0)["compacted"]) == ({key}, 0)
    cluster.turn(0, Unpin(PeerId(99)))
    run(cluster, 5)
    assert (pending(cluster, 0), status(cluster, 0)["compacted"], status(cluster, 0)["executed"]) == (set(), 1, 3)


@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
def test_a_fetching_replica_gets_a_new_snapshot_if_the_snapshots_of_both_peers_are_damaged(protocol):
    cluster = left_behind(protocol)
    for i in (0, 1):
        cluster.sites[i].disk.damage(part_key(2, 0))
    cluster.restart(2)
    run(cluster, 3)
    assert status(cluster, 2)["executed"] == 0
    for i in (0, 1):
        cluster.turn(i, Damaged(part_key(2, 0)))
    run(cluster, 10)
    assert balance(cluster, 2) == INTACT and not pending(cluster, 0) and not pending(cluster, 1)


def test_a_query_for_a_damaged_batch_is_answered_by_another_replica():
    cluster = ByHand(3)
    cluster.crash(2)
    cluster.submit(0, set_("balance", "sound"))
    run(cluster, 3)
    cluster.sites[0].disk.damage(next(key for key in replaceable(cluster, 0) if key[:1] == b"c"))
    cluster.restart(2)
    run(cluster, 3)
    assert balance(cluster, 2) == INTACT


def test_a_pull_gets_the_log_up_to_a_damaged_record_and_the_rest_from_another_peer():
    """Without snapshots, as when too few voters have the state to confirm one."""
    cluster = ByHand(3, protocol="raft", preferred=0, **RETAINING)
    cluster.wake(0, "election")
    run(cluster, 3)
    cluster.crash(2)
    for number in range(4):
        cluster.submit(0, set_(f"k{number}", "v"))
        run(cluster, 1)
    last = cluster.sites[0].engine.protocol.status()["known"]
    cluster.change(0)
    run(cluster, 3)
    cluster.sites[0].disk.damage(entry_key(last - 2))
    cluster.sites[1].disk.damage(entry_key(last))
    cluster.restart(2)
    run(cluster, 10, lambda flight: not isinstance(flight.message, Kept | Part))
    assert cluster.sites[2].engine.epoch == 1 and cluster.states()[2] == cluster.states()[0]


def stranded(protocol):
    """Return a cluster whose third replica is down, and lacks a write whose record is damaged at the first."""
    cluster = ByHand(3, protocol=protocol, **RETAINING)
    if protocol != "epaxos":
        cluster.wake(0, "election")
    run(cluster, 3)
    cluster.crash(2)
    before = replaceable(cluster, 0)
    cluster.submit(1, set_("balance", "sound"))
    run(cluster, 1)
    key = next(key for key in replaceable(cluster, 0) if key not in before and key[:1] in b"cl")
    cluster.sites[0].disk.damage(key)
    return cluster, key


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_confirmed_snapshot_replaces_the_damaged_only_copy_of_a_write(protocol):
    cluster, key = stranded(protocol)
    checkpoint(cluster)
    cluster.crash(1)
    cluster.turn(0, Damaged(key))
    cluster.restart(2)
    run(cluster, 10)
    assert balance(cluster, 2) == INTACT and not pending(cluster, 0)


def test_a_snapshot_transfer_ends_when_the_digest_of_its_unconfirmed_snapshot_is_disputed():
    """The memory of A is damaged. With C's copy its state would have a majority, and the healthy B would stop."""
    cluster = begun(**RETAINING)
    cluster.crash(2)
    cluster.damage(0, set_("balance", "wrong"))
    cluster.submit_packed(0, PACKED_CHECKPOINT, Waiter())
    run(cluster, 1, lambda flight: not isinstance(flight.message, Kept))

    def is_answered(message):
        turn = cluster.turn(0, Receive(peer=2, message=message))
        return any(isinstance(each, Part) for _, each in turn.sends)

    assert is_answered(FetchAny(number=0, part=0)) and is_answered(Fetch(number=1, part=1))
    cluster.turn(0, Receive(peer=1, message=cluster.sites[1].engine.checkpoints.own))
    assert status(cluster, 0)["differs_from"] and not is_answered(Fetch(number=1, part=1))


def test_damaged_records_beyond_the_repair_limit_stay_reported(monkeypatch):
    monkeypatch.setattr(repair, "KEYS_MAX", 1)
    cluster = begun(**RETAINING)
    for key in (keys := replaceable(cluster, 0)[:2]):
        corrupt(cluster, 0, key)
    run(cluster, 10)
    assert not pending(cluster, 0) and cluster.sites[0].engine.repair.incurable == {keys[1]}


@pytest.mark.parametrize("protocol", PROTOCOLS[1:])
def test_a_start_tolerates_a_damaged_summary_or_damaged_entries_that_its_snapshot_covers(protocol):
    for keys in ([entry_key(index) for index in (1, 2)], [SUMMARY_KEY]):
        cluster = begun(protocol, **RETAINING)
        checkpoint(cluster)
        cluster.crash(1)
        for key in keys:
            cluster.sites[1].disk.damage(key)
        cluster.restart(1)
        assert balance(cluster, 1) == INTACT


def test_a_start_with_a_database_tolerates_damaged_results_that_its_snapshot_covers():
    cluster = begun(databases=True, **RETAINING)
    checkpoint(cluster)
    cluster.crash(1)
    disk = cluster.sites[1].disk
    disk.write(WriteBatch(((key := scc_key(RESULTS, 1), b"results"),), (), 1))
    cluster.sites[1].disk = disk.crash(1)
    cluster.corrupt(1, key)
    cluster.restart(1)
    assert balance(cluster, 1) == INTACT


def test_a_paxos_acceptor_stops_on_a_damaged_vote_that_it_has_not_executed():
    """It needs that vote itself. If it continued, it would have joined the ballot only in part."""
    cluster = ByHand(3, protocol="paxos", batch_age_us=0)
    cluster.wake(0, "election")
    cluster.settle()
    cluster.submit(0, set_("balance", "sound"))
    run(cluster, 1, lambda flight: flight.target == 1)
    for i in (0, 1, 2):
        cluster.crash(i)
    for i in (1, 2):
        cluster.restart(i)
    cluster.sites[1].disk.damage(entry_key(1))
    cluster.wake(2, "election")
    (prepare,) = (flight for flight in cluster.flights if isinstance(flight.message, Prepare) and flight.target == 1)
    with pytest.raises(StorageError, match="fails its checksum"):
        cluster.deliver(prepare)


def test_damage_stays_reported_and_nothing_is_compacted_without_a_majority():
    cluster = begun(**RETAINING)
    cluster.crash(1)
    cluster.crash(2)
    corrupt(cluster, 0, key := replaceable(cluster, 0)[0])
    run(cluster, 10)
    assert (pending(cluster, 0), status(cluster, 0)["compacted"]) == ({key}, 0)


def test_an_idle_cluster_compares_its_states_after_two_scrubs():
    cluster = begun()
    cluster.damage(1, set_("balance", "wrong"))
    for _ in range(2):
        assert all(site.up for site in cluster.sites)
        cluster.turn(0, Scrubbed())
        run(cluster, 3)
    assert [site.up for site in cluster.sites] == [True, False, True]


def test_a_garbage_scan_lists_records_around_damaged_records_in_memtable_and_table():
    disk = MemoryDisk()
    disk.write(WriteBatch(((b"a", b"1"), (b"c", b"1"), (b"e", b"1")), (), 1))
    disk.sync()
    disk.damage(b"c")
    disk.damage(b"e")
    disk.write(WriteBatch(((b"b", b"22"), (b"f", b"1")), (b"e",), 2))
    disk.sync()
    assert list(scan_garbage(disk, b"a", b"z")) == [(b"a", 1), (b"b", 2), (b"c", 0), (b"f", 1)]


def test_a_garbage_scan_of_a_later_epoch_continues_past_a_damaged_record():
    disk = MemoryDisk()
    disk.write(WriteBatch(tuple((protocol_prefix(1) + key, b"1") for key in (b"l1", b"l2", b"l3")), (), 1))
    disk.sync()
    disk.damage(protocol_prefix(1) + b"l2")
    found = scan_garbage(protocol_log(disk, 1), b"l", b"m")
    assert list(islice(found, 4)) == [(b"l1", 1), (b"l2", 0), (b"l3", 1)]


def test_a_repair_requests_another_checkpoint_if_the_peers_skipped_its_snapshot():
    cluster = begun(**RETAINING)
    cluster.submit(0, set_("late", "v"))
    run(cluster, 1)
    own = cluster.sites[0].engine.checkpoints.snapshots
    with patch.object(Snapshots, "is_busy", property(lambda self: self is not own)):
        corrupt(cluster, 0, key := max(key for key in replaceable(cluster, 0) if key[:1] == b"c"))
        run(cluster, 1)
    assert pending(cluster, 0) == {key}
    run(cluster, 20)
    assert not pending(cluster, 0)


if __name__ == "__main__":
    for each in range(int(sys.argv[1])):
        run_seed(each)
    print(f"{sys.argv[1]} seeds are clean")
