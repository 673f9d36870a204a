"""A coordinator behind a queue holds up the keys of its batch, but no other keys (R11, R13)."""

import pytest

from epaxos.command import STOP_PREFIX, Batch, whole
from epaxos.ids import BatchNumber, InstanceId
from epaxos.packing import pack_barrier, pack_commands
from epaxos.protocols.epaxos.messages import PreAccept, StillSending
from epaxos.protocols.interface import Heard, Receive, Rtt
from epaxos.storage.identity import NEWEST_VERSION
from epaxos.testing.byhand import SECRET, ByHand, set_

A, B, C = range(3)
LONG = set_("k", "v" * 50_000)
PACKED = {
    "keyed": pack_commands(SECRET, [LONG]),
    "keyless": pack_commands(SECRET, [whole(LONG)]),
    "checkpoint": pack_barrier(),
    "stop": pack_barrier(STOP_PREFIX),
    "other key": pack_commands(SECRET, [set_("other", "v")]),
}


def pre_accept(cluster, lane, kinds, sites=3):
    """Give B the first batches of a lane."""
    for slot, kind in enumerate(kinds, 1):
        batch = Batch.of(BatchNumber(lane, 1, slot), PACKED[kind], version=NEWEST_VERSION)
        message = PreAccept(id=InstanceId(0, slot, lane), payload=batch, init_dep=(0,) * sites)
        cluster.turn(B, Receive(peer=lane, message=message))


@pytest.mark.parametrize(
    ("of_a", "of_c", "is_recovered"),
    [
        ("keyed", ["other key"], False),
        ("keyed", ["keyless", "other key"], True),
        ("keyed", ["checkpoint", "other key"], True),
        ("keyed", ["checkpoint", "keyed"], False),
        ("keyless", ["checkpoint", "other key"], False),
        ("keyless", ["checkpoint"], False),
        ("keyed", ["checkpoint"], True),
        ("keyed", ["stop"], True),
    ],
)
def test_batch_of_a_starving_coordinator_is_recovered_only_if_other_keys_wait(of_a, of_c, is_recovered):
    cluster = ByHand(3)
    cluster.turn(B, Heard(peer=A, is_sending=True), Receive(peer=A, message=StillSending(epoch=0, lane=A)))
    pre_accept(cluster, A, [of_a])
    pre_accept(cluster, C, of_c)
    cluster.poke(B, lambda protocol: protocol.recovery.start([protocol.state.touch(InstanceId(0, 1, A))]))
    assert cluster.sites[B].protocol.recovery.started == is_recovered


@pytest.mark.parametrize(
    ("of_a", "of_c", "is_holding"),
    [
        (["keyed"], ["checkpoint", "other key"], True),
        (["keyed"], ["checkpoint"], True),
        ([], ["checkpoint", "other key"], True),
        (["keyed"], ["checkpoint", "keyed"], False),
        (["keyless"], ["checkpoint", "other key"], False),
        ([], ["keyless"], False),
    ],
)
def test_batch_that_has_not_arrived_is_judged_by_the_last_one_of_its_lane(of_a, of_c, is_holding):
    cluster = ByHand(3)
    pre_accept(cluster, A, of_a)
    pre_accept(cluster, C, of_c)
    assert bool(cluster.sites[B].protocol.state.holding_other_keys([InstanceId(0, 2, A)])) == is_holding


def test_first_batch_of_a_lane_is_taken_to_share_the_key_that_the_other_lanes_share():
    cluster = ByHand(5)
    pre_accept(cluster, C, ["checkpoint", "keyed"], sites=5)
    pre_accept(cluster, 3, ["keyed"], sites=5)
    assert not cluster.sites[B].protocol.state.holding_other_keys([InstanceId(0, 1, A)])


def test_checkpoint_holds_other_keys_itself():
    cluster = ByHand(3)
    pre_accept(cluster, A, ["checkpoint"])
    assert cluster.sites[B].protocol.state.holding_other_keys([InstanceId(0, 1, A)])


@pytest.mark.parametrize(("prompt", "is_recovered"), [((A, C), False), ((C,), True), ((), False)])
def test_other_keys_wait_for_one_query_only_if_the_pings_to_a_minority_are_late(prompt, is_recovered):
    cluster = ByHand(3)
    for peer in A, C:
        cluster.turn(B, Rtt(peer=peer, rtt_us=80_000))
    for peer in {A, C}.difference(prompt):
        cluster.turn(B, Rtt(peer=peer, rtt_us=900_000))
    pre_accept(cluster, A, ["keyed"])
    pre_accept(cluster, C, ["checkpoint", "other key"])
    cluster.poke(B, lambda protocol: protocol.trigger.needed([(InstanceId(0, 1, A), 1)]))
    protocol = cluster.sites[B].protocol
    assert (
        bool(protocol.trigger._due or protocol.recovery.active or protocol.recovery.congestion.postponed)
        == is_recovered
    )


def test_peer_that_is_left_behind_is_not_asked_for_decisions_of_its_own_lane():
    cluster = ByHand(3)
    query = cluster.sites[B].protocol.query
    cluster.turn(B, Rtt(peer=A, rtt_us=80_000), Rtt(peer=C, rtt_us=80_000))
    assert [query._whom(A, times) for times in range(2)] == [A, C]
    cluster.turn(B, Rtt(peer=A, rtt_us=9_080_000, backlog_us=9_000_000))
    assert [query._whom(A, times) for times in range(2)] == [C, C]
