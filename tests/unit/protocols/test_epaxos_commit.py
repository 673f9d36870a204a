"""The commit path by hand: fast and slow path, quorums, guards, duplicates.."""

from dataclasses import replace

import pytest

from epaxos.command import NOP
from epaxos.ids import InstanceId
from epaxos.kv.keyspace.codes import Op
from epaxos.messages import Invalidator, SlotRange
from epaxos.protocols.epaxos.instance import Phase
from epaxos.protocols.epaxos.messages import (
    Accept,
    AcceptOK,
    Commit,
    CommitQuery,
    Nack,
    PreAccept,
    PreAcceptOK,
    Recover,
    Validate,
    ValidateOK,
)
from epaxos.protocols.interface import Receive
from epaxos.protocols.leader.messages import TimeoutNow
from epaxos.testing.byhand import ByHand, append, get, mset, set_

A1 = InstanceId(0, 1, 0)


def test_a_cluster_of_one_replica_commits_alone() -> None:
    cluster = ByHand(1)
    assert cluster.submit(0, set_("k", "v")).replies == [b"+OK\r\n"]
    assert cluster.submit(0, get("k")).replies == [b"$1\r\nv\r\n"]


@pytest.mark.parametrize("n", [2, 3, 4, 5, 6, 7, 9])
def test_fast_path_needs_exactly_the_fast_quorum(n: int) -> None:
    cluster = ByHand(n)
    waiter = cluster.submit(0, set_("k", "v"))
    assert cluster.pass_on(PreAccept) == n - 1
    fast = cluster.sites[0].protocol.state.quorums.fast
    for answered, flight in enumerate(cluster.pick(PreAcceptOK), 2):
        assert not waiter.replies
        cluster.deliver(flight)
        if answered == fast:
            break
    assert waiter.replies == [b"+OK\r\n"]
    assert cluster.events(0) == ["fast_commit"]
    cluster.settle()
    assert len({tuple(state) for state in cluster.states()}) == 1


def test_a_conflict_takes_the_slow_path_as_soon_as_the_nearest_fast_quorum_disagrees() -> None:
    cluster = ByHand(3)
    first = cluster.submit(0, append("k", "a"))
    second = cluster.submit(1, append("k", "b"))
    cluster.pass_on(PreAccept, target=1)
    cluster.pass_on(PreAcceptOK, source=1, target=0)
    assert cluster.pick(Accept, source=0), "one mismatch in the fast quorum is enough"
    cluster.settle()
    assert first.replies and second.replies
    assert cluster.events(0) == ["slow_commit"]
    assert cluster.states()[0] == cluster.states()[1] == cluster.states()[2]


def test_concurrent_commands_on_different_keys_all_take_the_fast_path() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("a", "1"))
    cluster.submit(1, set_("b", "2"))
    cluster.submit(2, set_("c", "3"))
    cluster.settle()
    assert [cluster.events(i) for i in range(3)] == [["fast_commit"]] * 3


def test_concurrent_reads_of_the_same_keys_take_the_fast_path() -> None:
    cluster = ByHand(3)
    logged = tuple(entry._replace(op=Op.MGET) for entry in get("k") + get("l"))
    cluster.submit(0, logged)
    cluster.submit(1, logged)
    cluster.settle()
    assert [cluster.events(i) for i in range(2)] == [["fast_commit"]] * 2


def test_a_replica_learns_a_slow_path_decision_from_the_accept_votes() -> None:
    cluster = ByHand(3)
    cluster.submit(0, append("k", "a"))
    cluster.submit(1, append("k", "b"))
    cluster.pass_on(PreAccept)
    cluster.pass_on(PreAcceptOK, target=0)
    cluster.pass_on(Accept, source=0)
    cluster.pass_on(AcceptOK, source=1, target=2)
    instance = cluster.sites[2].protocol.state.live[A1]
    assert instance.phase is Phase.COM, "the proposer's Accept and one more vote are a quorum of three"


def test_a_coordinator_of_seven_waits_for_the_fast_quorum_until_the_fast_path_timeout() -> None:
    cluster = ByHand(7)
    cluster.measure(0, *[50_000] * 7)
    waiter = cluster.submit(0, set_("k", "v"))
    for target in (1, 2, 3):
        cluster.pass_on(PreAccept, target=target)
    cluster.pass_on(PreAcceptOK)
    assert not cluster.pick(Accept), "four of seven are a slow quorum, not yet a reason to go slow"
    cluster.wait(50_000 + 12_500 + 1_000)
    assert len(cluster.pick(Accept)) == 6
    for target in (1, 2, 3):
        cluster.pass_on(Accept, target=target)
    cluster.pass_on(AcceptOK, target=0)
    assert waiter.replies == [b"+OK\r\n"] and cluster.events(0) == ["slow_commit"]


def test_the_fast_path_timeout_also_starts_if_the_local_sync_completes_the_slow_quorum() -> None:
    """From eleven replicas on a fast quorum is larger by two: the count may step over the slow one."""
    cluster = ByHand(11)
    cluster.measure(0, *[4_000] * 11)  # distant peers would not wait for this sync
    cluster.hold_disk.add(0)
    cluster.submit(0, set_("k", "v"))
    for peer in range(1, 7):
        cluster.turn(0, Receive(peer=peer, message=PreAcceptOK(id=A1, dep=(0,) * 11)))
    cluster.hold_disk.remove(0)
    cluster.sync(0)
    assert not cluster.pick(Accept)
    cluster.wait(4_000 + 1_000 + 1_000)
    assert len(cluster.pick(Accept)) == 10


def test_a_coordinator_of_seven_takes_the_slow_path_at_once_when_a_fast_quorum_is_impossible() -> None:
    cluster = ByHand(7)
    cluster.submit(6, set_("k", "w"))
    for target in (1, 2, 3):
        cluster.pass_on(PreAccept, source=6, target=target)
    cluster.submit(0, set_("k", "v"))
    for target in (1, 2, 3):
        cluster.pass_on(PreAccept, source=0, target=target)
    cluster.pass_on(PreAcceptOK, target=0)
    assert len(cluster.pick(Accept, source=0)) == 6, "three mismatches are more than e = 2"


def test_a_fast_commit_that_lacks_the_vote_of_one_required_peer_is_durable_before_it_is_announced() -> None:
    cluster = ByHand(3)
    waiter = cluster.submit(0, set_("k", "v"))
    cluster.pass_on(PreAccept, target=2)
    cluster.hold_disk.add(0)
    cluster.pass_on(PreAcceptOK)
    cluster.turn(0, Receive(peer=1, message=CommitQuery(epoch=0, ranges=(SlotRange(0, 1, 1),))))
    assert not cluster.pick(Commit) and not waiter.replies
    assert not list(cluster.sites[0].machine.save()) or cluster.sites[0].engine.applier.commands == 0
    cluster.sync(0)
    assert len(cluster.pick(Commit)) == 3 and waiter.replies == [b"+OK\r\n"]


def test_the_accept_of_a_coordinator_waits_until_its_vote_is_durable() -> None:
    cluster = ByHand(3)
    cluster.submit(1, append("k", "b"))
    cluster.pass_on(PreAccept, target=2)
    waiter = cluster.submit(0, append("k", "a"))
    cluster.pass_on(PreAccept, source=0, target=2)
    cluster.hold_disk.add(0)
    cluster.pass_on(PreAcceptOK, target=0)
    assert not cluster.pick(Accept)
    cluster.sync(0)
    cluster.pass_on(Accept, source=0, target=2)
    cluster.pass_on(AcceptOK, source=2, target=0)
    assert cluster.sites[0].protocol.state.live[A1].phase is Phase.COM
    cluster.settle()
    assert waiter.replies


def test_s29_lower_ballots_are_refused_and_a_decided_instance_answers_with_its_decision() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    (preaccept,) = cluster.pick(PreAccept, target=1)
    payload = preaccept.message.payload
    cluster.turn(1, Receive(peer=2, message=Recover(epoch=0, lane=0, first=1, last=1, ballot=6)))
    cluster.turn(1, Receive(peer=0, message=Accept(id=A1, ballot=4, payload=payload, dep=(0, 0, 0))))
    assert [f.message for f in cluster.pick(Nack, source=1)] == [Nack(id=A1, ballot=6)]
    cluster.turn(1, Receive(peer=0, message=Recover(epoch=0, lane=0, first=1, last=1, ballot=1)))
    assert len(cluster.pick(Nack, source=1)) == 2
    cluster.turn(1, Receive(peer=0, message=Commit(id=A1, payload=payload, dep=(0, 0, 0))))
    assert cluster.sites[1].engine.executor.executed().watermark == (1, 0, 0), "a Commit counts at any ballot"
    for message in (
        Accept(id=A1, ballot=7, payload=payload, dep=(0, 0, 0)),
        Recover(epoch=0, lane=0, first=1, last=1, ballot=10),
        preaccept.message,
    ):
        cluster.drop(Commit, source=1)
        cluster.turn(1, Receive(peer=0, message=message))
        assert [f.message for f in cluster.pick(Commit, source=1)] == [Commit(id=A1, payload=payload, dep=(0, 0, 0))]


def test_messages_from_a_replica_that_does_not_own_the_ballot_are_reported_and_ignored() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    (preaccept,) = cluster.pick(PreAccept, target=1)
    cluster.turn(1, Receive(peer=2, message=preaccept.message))
    accept = Accept(id=A1, ballot=3, payload=preaccept.message.payload, dep=(0, 0, 0))
    cluster.turn(1, Receive(peer=0, message=accept))
    cluster.turn(1, Receive(peer=0, message=Recover(epoch=0, lane=0, first=1, last=1, ballot=3)))
    cluster.turn(1, Receive(peer=0, message=Recover(epoch=0, lane=0, first=1, last=1, ballot=0)))
    cluster.turn(1, Receive(peer=2, message=Recover(epoch=0, lane=0, first=1, last=1, ballot=3)))
    cluster.drop()
    batch = preaccept.message.payload
    validate = Validate(id=A1, ballot=3, payload=batch, init_dep=(0, 0, 0), dep=(0, 0, 0))
    cluster.turn(1, Receive(peer=0, message=validate))
    assert cluster.events(1) == ["wrong_owner"] * 3
    assert not cluster.pick(source=1)
    cluster.turn(1, Receive(peer=0, message=TimeoutNow(term=1)))
    assert not cluster.pick(source=1), "messages of another protocol are ignored"


def test_a_message_of_another_epoch_is_reported_and_ignored() -> None:
    """Its slots have nothing to do with those of this one, which may have been executed and be in the log."""
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    (preaccept,) = cluster.pick(PreAccept, target=1)
    cluster.settle()
    later = InstanceId(1, 1, 0)
    messages = (
        replace(preaccept.message, id=later),
        CommitQuery(epoch=1, ranges=(SlotRange(0, 1, 1),)),
        ValidateOK(id=A1, ballot=3, invalid=(Invalidator(later, False),)),
    )
    for message in messages:
        cluster.turn(1, Receive(peer=0, message=message))
    assert cluster.events(1) == ["other_epoch"] * 3
    assert not cluster.pick(source=1)


def test_accept_votes_of_one_ballot_for_different_values_are_not_added_up() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    cluster.pass_on(PreAccept, target=2)
    for peer, dep in ((0, (0, 0, 0)), (1, (0, 1, 0))):
        cluster.turn(2, Receive(peer=peer, message=AcceptOK(id=A1, ballot=0, nop=False, dep=dep)))
    assert cluster.sites[2].protocol.state.live[A1].phase is Phase.PRE


def test_accept_votes_that_arrive_before_the_payload_count_once_it_arrives() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    for peer in (0, 1):
        cluster.turn(2, Receive(peer=peer, message=AcceptOK(id=A1, ballot=0, nop=False, dep=(0, 0, 0))))
    assert cluster.sites[2].engine.applier.commands == 0
    cluster.pass_on(PreAccept, target=2)
    assert cluster.sites[2].engine.applier.commands == 1


def test_a_commit_without_a_payload_is_not_executed_until_the_payload_arrives() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    cluster.turn(2, Receive(peer=0, message=Commit(id=A1, payload=None, dep=(0, 0, 0))))
    assert cluster.sites[2].engine.applier.commands == 0
    cluster.settle()
    assert cluster.sites[2].engine.applier.commands == 1


def test_i7_two_different_decisions_for_an_instance_stop_the_replica() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    cluster.settle()
    for wrong in (Commit(id=A1, payload=NOP, dep=(0, 0, 0)), Commit(id=A1, payload=None, dep=(0, 1, 0))):
        with pytest.raises(AssertionError, match=r"agreement violated at 0\.1"):
            cluster.turn(1, Receive(peer=0, message=wrong))


def test_concurrent_multi_key_writes_are_atomic() -> None:
    cluster = ByHand(3)
    first = cluster.submit(0, mset(a="1", b="1"))
    second = cluster.submit(1, mset(b="2", a="2"))
    cluster.settle()
    assert first.replies == second.replies == [b"+OK\r\n"]
    left, right = (cluster.submit(2, get(key)) for key in "ab")
    cluster.settle()
    assert left.replies == right.replies


def test_the_proposal_window_bounds_the_batches_that_are_proposed_and_not_executed() -> None:
    cluster = ByHand(3, window=2)
    waiters = [cluster.submit(0, set_(f"k{i}", "v"), connection_id=i) for i in range(5)]
    assert len(cluster.pick(PreAccept, target=1)) == 2
    cluster.settle()
    cluster.turn(0)
    cluster.settle()
    assert all(waiter.replies for waiter in waiters)
    assert cluster.sites[0].engine.admission.in_flight.credit == 2


def test_lost_preaccepts_are_resent_and_lost_commits_are_requested() -> None:
    cluster = ByHand(3)
    waiter = cluster.submit(0, set_("k", "x"))
    cluster.drop()
    cluster.wait(150_000)
    assert cluster.pass_on(PreAccept) == 2
    cluster.pass_on(PreAcceptOK, source=1)
    assert waiter.replies
    cluster.drop()
    cluster.heal()
    assert len({tuple(state) for state in cluster.states()}) == 1, "lost Commits are asked for"


def test_a_lost_accept_is_sent_again() -> None:
    cluster = ByHand(3)
    waiter = cluster.submit(0, append("k", "a"))
    cluster.submit(1, append("k", "b"))
    cluster.pass_on(PreAccept)
    cluster.pass_on(PreAcceptOK, target=0)
    assert cluster.drop(Accept, source=0) == 2
    cluster.heal()
    assert waiter.replies
    assert len({tuple(state) for state in cluster.states()}) == 1


def test_the_protocol_digest_changes_with_the_state_and_is_equal_for_equal_states() -> None:
    cluster, clone = ByHand(3), ByHand(3)
    digests = [site.protocol.digest() for site in cluster.sites]
    assert digests == [site.protocol.digest() for site in clone.sites]
    cluster.submit(0, set_("k", "x"))
    assert cluster.sites[0].protocol.digest() != digests[0]
    clone.submit(0, set_("k", "x"))
    assert cluster.sites[0].protocol.digest() == clone.sites[0].protocol.digest()
    cluster.settle()
    status = cluster.sites[0].engine.status()
    assert status["executed"] == 1 and status["behind"] == 0 and status["in_flight"] == 0


def test_execution_resumes_on_learning_that_an_undecided_dependency_does_not_conflict() -> None:
    cluster = ByHand(3)
    cluster.submit(0, set_("a", "1"), connection_id=1)
    cluster.submit(0, set_("b", "2"), connection_id=2)
    cluster.wait(1_000)
    one, two = cluster.pick(PreAccept, target=2)
    vector = Commit(id=two.message.id, payload=two.message.payload, dep=(1, 0, 0))
    cluster.turn(2, Receive(peer=0, message=vector))
    assert cluster.sites[2].engine.applier.commands == 0, "nothing is known of 0.1"
    cluster.deliver(one)
    assert cluster.sites[2].engine.applier.commands == 1, "it touches another key: no need to wait for its decision"


def test_a_fast_path_commit_message_is_piggybacked_on_the_next_message() -> None:
    cluster = ByHand(3, patience_us=1_000)
    first = cluster.submit(0, set_("k", "1"))
    cluster.settle()
    assert first.replies == [b"+OK\r\n"] and not cluster.pick(Commit)
    cluster.submit(0, set_("k", "2"))
    assert [type(flight.message) for flight in cluster.flights if flight.target == 1] == [Commit, PreAccept]


def test_a_fast_path_commit_message_is_sent_alone_after_the_piggyback_delay() -> None:
    cluster = ByHand(3, patience_us=1_000)
    cluster.submit(0, set_("k", "1"))
    cluster.settle()
    cluster.wait(999)
    assert not cluster.pick(Commit)
    cluster.wait(1)
    assert len(cluster.pick(Commit)) == 2
    cluster.settle()
    assert len({tuple(state) for state in cluster.states()}) == 1
