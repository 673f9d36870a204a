"""Crashes and restarts by hand: what a replica finishes of its own, what it asks for, what it answers."""

import pytest

from epaxos.command import NOP, Batch
from epaxos.errors import Rejected, StorageError
from epaxos.ids import BatchNumber, InstanceId
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.messages import SlotRange
from epaxos.packing import pack_commands
from epaxos.protocols.epaxos.messages import (
    Accept,
    AcceptOK,
    Commit,
    CommitQuery,
    Nack,
    PreAccept,
    PreAcceptOK,
    Recover,
    RecoverOK,
)
from epaxos.protocols.interface import PeerUp, Receive
from epaxos.storage.identity import NEWEST_VERSION
from epaxos.testing.byhand import RETRY_US, SECRET, ByHand, append, set_

A1 = InstanceId(0, 1, 0)


def batch(number: int = 1, *, origin: int = 0, value: str = "x") -> Batch:
    return Batch.of(BatchNumber(origin, 1, number), pack_commands(SECRET, [set_("k", value)]), version=NEWEST_VERSION)


def converged(cluster: ByHand) -> bool:
    return len({tuple(state) for state in cluster.states()}) == 1


def test_recovery_messages_are_resent_until_a_quorum_answers() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    cluster.drop()
    cluster.crash(0)
    cluster.restart(0)
    assert cluster.drop(Recover) == 2 * 2, "at its start, and when it had its links"
    cluster.wait(RETRY_US)
    assert cluster.pass_on(Recover) == 2
    cluster.pass_on(RecoverOK)
    assert cluster.drop(Accept) == 2
    cluster.wait(RETRY_US)
    assert cluster.pass_on(Accept) == 2
    cluster.settle()
    assert cluster.sites[2].protocol.recall(A1) == (NOP, (0, 0, 0))


def test_recovery_messages_are_resent_to_a_peer_as_soon_as_its_link_comes_up() -> None:
    """A replica that returns begins to recover its own before it has a link to anybody; by the time it has them, the
    next sending may be eight round trips away."""
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    cluster.drop()
    cluster.crash(0)
    cluster.restart(0)
    cluster.wait(1_000)
    cluster.drop()
    cluster.turn(0, PeerUp(peer=1))
    assert [f.target for f in cluster.pick(Recover)] == [1]
    cluster.pass_on(Recover)
    cluster.pass_on(RecoverOK)
    assert cluster.drop(Accept) == 2
    cluster.turn(0, PeerUp(peer=2))
    assert [f.target for f in cluster.pick(Accept)] == [2]
    cluster.settle()
    assert cluster.sites[1].protocol.recall(A1) == (NOP, (0, 0, 0))


def test_one_recover_message_covers_a_range_of_slots() -> None:
    cluster = ByHand(3)
    for i in range(4):
        cluster.submit(0, set_(f"k{i}", "x"), connection_id=i)
        cluster.wait(1_000)
    cluster.drop()
    cluster.crash(0)
    cluster.restart(0)
    assert {(f.message.first, f.message.last) for f in cluster.pick(Recover, target=1)} == {(1, 4)}
    cluster.settle()
    assert cluster.sites[1].engine.executor.executed().watermark == (4, 0, 0)


def test_a_nack_ends_a_recovery_which_later_retries_with_a_higher_ballot() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    cluster.drop()
    cluster.crash(0)
    cluster.restart(0)
    cluster.drop(Recover)
    cluster.turn(0, Receive(peer=1, message=Nack(id=A1, ballot=1)))
    assert cluster.sites[0].protocol.state.live[A1].recovery is not None, "that is its own ballot"
    cluster.turn(0, Receive(peer=1, message=Nack(id=A1, ballot=6)))
    assert cluster.sites[0].protocol.state.live[A1].recovery is None
    cluster.wait(10 * RETRY_US)
    assert {f.message.ballot for f in cluster.pick(Recover, source=0)} == {7}
    cluster.heal()
    assert converged(cluster)
    cluster.turn(0, Receive(peer=1, message=Nack(id=A1, ballot=99)))
    assert cluster.sites[0].protocol.recall(A1) is not None, "a decision is not undone"


def test_a_command_that_became_a_nop_after_its_deadline_is_rejected_and_not_reproposed() -> None:
    cluster = ByHand(3)
    waiter = cluster.submit(0, set_("k", "x"), timeout_us=50_000)
    cluster.drop()
    cluster.turn(0, Receive(peer=1, message=Recover(epoch=0, lane=0, first=1, last=1, ballot=2)))
    cluster.now_us += 50_000
    vote = AcceptOK(id=A1, ballot=2, nop=True, dep=(0, 0, 0))
    cluster.turn(0, Receive(peer=1, message=vote), Receive(peer=2, message=vote))
    (error,) = waiter.errors
    assert isinstance(error, Rejected) and error.reason == "deadline"
    cluster.heal()
    assert cluster.sites[0].machine.get(b"k") is None and converged(cluster)


def test_a_crash_and_restart_of_all_replicas_loses_no_acknowledged_write() -> None:
    cluster = ByHand(3)
    for i, value in enumerate(("a", "b", "c")):
        assert cluster.submit(i, append("k", value)) and cluster.settle() is None
    before = cluster.states()
    for i in range(3):
        cluster.crash(i)
    for i in range(3):
        cluster.restart(i)
    cluster.heal()
    assert cluster.states() == before


def test_a_restarted_replica_does_not_reuse_its_slots() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    cluster.settle()
    cluster.crash(0)
    cluster.restart(0)
    cluster.heal()
    cluster.submit(0, set_("k", "y"))
    assert cluster.pick(PreAccept)[0].message.id == InstanceId(0, 2, 0)


def test_the_proposal_window_counts_unexecuted_instances_of_an_earlier_incarnation() -> None:
    cluster = ByHand(3, window=2)
    for i in range(2):
        cluster.submit(0, set_(f"k{i}", "v"), connection_id=i)
        cluster.wait(1_000)
    cluster.drop()
    cluster.crash(0)
    cluster.restart(0)
    assert cluster.sites[0].engine.admission.in_flight.credit == 0
    cluster.heal()
    assert cluster.sites[0].engine.admission.in_flight.credit == 2


def test_the_proposal_window_counts_instances_from_before_a_restart_with_a_smaller_window() -> None:
    cluster = ByHand(3, window=4)
    for i in range(4):
        cluster.submit(0, set_(f"k{i}", "v"), connection_id=i)
        cluster.wait(1_000)
    cluster.drop()
    cluster.crash(0)
    cluster.limits = cluster.limits._replace(window=2)
    cluster.restart(0)
    assert cluster.sites[0].engine.admission.in_flight.credit == 0
    cluster.heal()
    assert cluster.sites[0].engine.admission.in_flight.credit == 2


def test_a_slot_that_peers_filled_with_a_nop_does_not_enlarge_the_proposal_window() -> None:
    cluster = ByHand(3, window=2)
    cluster.poke(1, lambda protocol: protocol.recovery.start([protocol.state.touch(A1)]))
    cluster.settle()
    assert cluster.sites[0].engine.executor.executed().watermark == (1, 0, 0)
    assert cluster.sites[0].engine.admission.in_flight.credit == 2


def test_a_replica_whose_execution_is_blocked_asks_the_coordinator_for_the_decision_and_then_all_peers() -> None:
    cluster = ByHand(3)
    cluster.submit(0, append("k", "a"))
    cluster.pass_on(PreAccept, target=1)
    cluster.pass_on(PreAcceptOK, target=0)
    cluster.drop()
    cluster.submit(1, append("k", "b"))
    cluster.wait(1_000)
    cluster.pass_on(PreAccept, source=1, target=0)
    cluster.pass_on(PreAcceptOK, target=1)
    cluster.pass_on(Accept, target=0)
    cluster.pass_on(AcceptOK, target=1)
    assert cluster.sites[1].engine.executor.waiting() == 1
    cluster.drop()
    asked = []
    for _ in range(12):
        cluster.wait(RETRY_US // 2)
        asked += [f.target for f in cluster.pick(CommitQuery, source=1) if f.message.ranges == (SlotRange(0, 1, 1),)]
        cluster.drop()
    assert asked[0] == 0 and 2 in asked
    cluster.heal()
    assert converged(cluster)


def test_a_replica_that_was_down_catches_up_after_a_restart() -> None:
    cluster = ByHand(3)
    cluster.crash(2)
    for i in range(INTERNAL_LIMITS.catch_up_ids + 20):
        cluster.submit(i % 2, set_(f"k{i}", "v"), connection_id=i)
        cluster.settle()
    cluster.restart(2)
    cluster.heal()
    assert converged(cluster)
    assert cluster.sites[2].engine.executor.executed().watermark[:2] == ((INTERNAL_LIMITS.catch_up_ids + 20) // 2,) * 2


def test_a_replica_that_missed_every_message_of_a_command_still_learns_it() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    cluster.drop(target=2)
    cluster.settle()
    cluster.drop(target=2)
    cluster.heal()
    assert converged(cluster)


def test_executed_instances_are_dropped_from_memory_and_queries_for_them_are_answered_from_disk() -> None:
    cluster = ByHand(3, lazy_us=1_000)
    cluster.submit(0, set_("k", "x"))
    cluster.settle()
    cluster.wait(2_000)
    assert all(not site.protocol.state.live for site in cluster.sites)
    cluster.turn(1, Receive(peer=2, message=CommitQuery(epoch=0, ranges=(SlotRange(0, 1, 1),))))
    (answer,) = cluster.pick(Commit, source=1)
    assert answer.message.payload == batch()


def test_a_query_for_decisions_gets_a_bounded_answer_and_no_answer_for_unknown_instances() -> None:
    cluster = ByHand(3)
    for i in range(INTERNAL_LIMITS.catch_up_ids + 5):
        cluster.submit(0, set_(f"k{i}", "v"), connection_id=i)
        cluster.settle()
    out = cluster.turn(0, Receive(peer=1, message=CommitQuery(epoch=0, ranges=(SlotRange(0, 1, 1 << 40),))))
    assert len(out.sends) == INTERNAL_LIMITS.catch_up_ids
    out = cluster.turn(0, Receive(peer=1, message=CommitQuery(epoch=0, ranges=(SlotRange(0, 5_000, 6_000),))))
    assert not out.sends


@pytest.mark.parametrize("letter", [b"i", b"c"])
def test_a_start_refuses_a_log_with_a_missing_record(letter: bytes) -> None:
    cluster = ByHand(1)
    cluster.submit(0, set_("k", "x"))
    cluster.wait(100_000)
    site = cluster.sites[0]
    disk = site.disk.crash()
    (key,) = [key for key, _ in disk.scan(letter, bytes([letter[0] + 1]))]
    disk.remove(key)
    site.disk, site.up = disk, False
    with pytest.raises(StorageError, match=r"0\.1"):
        cluster.restart(0)
