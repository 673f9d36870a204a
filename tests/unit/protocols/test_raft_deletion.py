"""Compacted Raft logs, by hand. `tests/search/scenarios/raft` has those with restarts and late messages."""

from random import Random

import pytest

from epaxos.errors import InvariantBroken, StorageError
from epaxos.ids import Frontier
from epaxos.protocols.interface import Event, GarbageCollect, Now, ProtocolConfig, Start, index_id
from epaxos.protocols.leader.entries import BASE_KEY, Base, encode_base, entry_key
from epaxos.protocols.leader.protocol import TICK
from epaxos.protocols.raft.messages import AppendEntries, AppendOK
from epaxos.protocols.raft.protocol import Raft
from epaxos.runtime import cbor
from epaxos.storage.interface import WriteBatch
from epaxos.storage.memory import MemoryDisk
from epaxos.testing.byhand import ByHand, append
from tests.unit.protocols.raft_by_hand import elected, led, raft, silence


def _executes(cluster: ByHand, commands: int, at: int = 0, heal_us: int = 5_000_000) -> None:
    for _ in range(commands):
        cluster.submit(at, append("k", "x"))
        cluster.settle()
    cluster.heal(heal_us)


def _tell(cluster: ByHand, i: int, event: Event) -> None:
    """The engine of site `i` says so. Nothing follows at once."""
    assert not raft(cluster, i).step(Now(cluster.clock_us(i), cluster.clock_us(i)), event)


def _erase(cluster: ByHand, i: int, upto: int, count: int = 100) -> bool:
    """Do what the compactor of site `i` does. The records are written with its next turn."""
    return cluster.sites[i].engine._runner.erase(upto, count)


def _settle_without(cluster: ByHand, i: int) -> None:
    """Deliver everything but what is from or for site `i`, which is lost."""
    while cluster.drop(source=i) + cluster.drop(target=i) or cluster.flights:
        if cluster.flights:
            cluster.deliver(cluster.flights[0])


def _entries(cluster: ByHand, i: int) -> list[int]:
    """The indices of the entries on a disk."""
    return [int.from_bytes(key[1:], "big") for key, _ in cluster.sites[i].disk.scan(b"l", b"m")]


def test_compacted_raft_entries_are_deleted_as_many_at_a_time_as_the_engine_asks() -> None:
    cluster = led()
    _executes(cluster, 9)
    for step in range(1, 4):
        assert _erase(cluster, 1, 8, count=3)
        _executes(cluster, 1)
        assert _entries(cluster, 1) == list(range(min(3 * step, 8) + 1, 11 + step))
        assert raft(cluster, 1).recall(index_id(8)) is None
        assert raft(cluster, 1).recall(index_id(9)) is not None
    assert not _erase(cluster, 1, 8)
    assert _entries(cluster, 0) == list(range(1, 14)), "the others keep theirs"


def test_raft_refuses_to_delete_an_entry_that_no_executed_checkpoint_follows():
    cluster = led()
    _executes(cluster, 9)
    with pytest.raises(InvariantBroken, match="still needed"):
        _erase(cluster, 1, 10)


def test_raft_entries_dropped_from_memory_stay_readable_on_disk_until_compaction() -> None:
    cluster = led()
    _executes(cluster, 5)
    _tell(cluster, 1, GarbageCollect(low_watermark=4))
    _executes(cluster, 5)
    assert _entries(cluster, 1) == list(range(1, 12)) and raft(cluster, 1).recall(index_id(1)) is not None


def test_a_late_message_about_deleted_entries_changes_nothing() -> None:
    cluster = led()
    cluster.submit(0, append("k", "x"))
    (late,) = (each for each in cluster.pick(AppendEntries, target=1) if each.message.payload is not None)
    cluster.settle()
    _executes(cluster, 5)
    _erase(cluster, 1, 5)
    _executes(cluster, 1)
    log = raft(cluster, 1).state.log
    assert late.message.prev_index < log.base == 5 and log.last == 8
    cluster.flights.append(late)
    cluster.deliver(late)
    (answer,) = cluster.pick(AppendOK)
    assert (answer.message.ok, answer.message.hint) == (False, 5) and log.last == 8
    cluster.settle()
    _executes(cluster, 1)
    assert [raft(cluster, i).state.executed for i in range(3)] == [9, 9, 9]


def test_a_new_leader_with_a_compacted_log_replaces_uncommitted_entries_of_a_follower() -> None:
    cluster = led()
    _executes(cluster, 8)
    _erase(cluster, 1, 7)
    _erase(cluster, 2, 3)
    _executes(cluster, 1)
    for connection_id in range(3):
        cluster.submit(0, append("k", "y"), connection_id=connection_id + 2)
    cluster.drop()
    assert raft(cluster, 0).state.log.last == 13
    silence(cluster)
    elected(cluster, 1)
    _executes(cluster, 2, at=1)
    assert [raft(cluster, i).state.log.base for i in range(3)] == [0, 7, 3]
    assert len({raft(cluster, i).state.log.last for i in range(3)}) == 1
    assert len({tuple(state) for state in cluster.states()}) == 1


def test_a_leader_does_not_rewind_a_follower_to_entries_that_it_has_deleted() -> None:
    cluster = led()
    for _ in range(6):
        cluster.submit(0, append("k", "x"))
        _settle_without(cluster, 2)
    cluster.wake(0, TICK)
    cluster.pass_on(AppendEntries, target=2)
    (refusal,) = cluster.pick(AppendOK, source=2)
    cluster.deliver(refusal)  # the leader asks whether the logs agree at 1, and then sends the rest
    cluster.pass_on(AppendEntries, target=2)
    cluster.pass_on(AppendOK, source=2)
    cluster.pass_on(AppendEntries, target=2)
    cluster.drop()
    progress = raft(cluster, 0).lead.progress[2]
    assert raft(cluster, 2).state.executed == 7 and progress.match == 1, "it has everything, and its answers are lost"
    cluster.flights.append(refusal)
    cluster.deliver(refusal)
    cluster.drop(target=2)
    assert progress.next == 2, "a copy of the refusal takes the leader back"
    _erase(cluster, 0, 5)
    cluster.submit(0, append("k", "x"))
    _settle_without(cluster, 2)
    assert progress.next == 6
    cluster.heal()
    assert progress.match == 8 and raft(cluster, 2).state.executed == 8


def _start(disk: MemoryDisk) -> None:
    protocol = Raft(ProtocolConfig(me=0, n=3, window=8, retry_us=10_000), Random(0), disk)
    protocol.step(Now(0, 0), Start(incarnation=2, executed=Frontier((0, 0, 0), frozenset())))


def test_a_raft_start_refuses_inconsistent_log_records() -> None:
    disk = MemoryDisk()
    disk.write(WriteBatch(((BASE_KEY, cbor.dumps([2, 0, 0, []])),), (), 1))
    disk.sync()
    with pytest.raises(StorageError, match="where the log begins"):
        _start(disk)
    disk.write(WriteBatch(((BASE_KEY, encode_base(Base(5, 1))), (entry_key(7), b"")), (), 2))
    disk.sync()
    with pytest.raises(StorageError, match="entry 7 after entry 5"):
        _start(disk)
    disk.write(WriteBatch((), (entry_key(7),), 3))
    disk.sync()
    with pytest.raises(StorageError, match="0 entries have executed, and the log begins after entry 5"):
        _start(disk)
