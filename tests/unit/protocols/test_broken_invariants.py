"""A replica checks the cheap invariants itself, and stops with one line before it acts on an impossible state."""

import pytest

from epaxos.command import NOP, Batch
from epaxos.engine.gate import Gate
from epaxos.errors import InvariantBroken
from epaxos.ids import BatchNumber, InstanceId
from epaxos.protocols.epaxos.messages import Accept, Commit, PreAccept
from epaxos.protocols.interface import Checkpoint, Now, Receive, Save
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.registry import PROTOCOLS
from epaxos.runtime.terminal.console import exit_code, foreseen
from epaxos.testing.byhand import ByHand, set_

X = InstanceId(0, 1, 0)
NONE = (0, 0, 0)


@pytest.fixture
def cluster():
    """Return three replicas, of which the first has proposed X to the second."""
    cluster = ByHand(3)
    cluster.submit(0, set_("k", "x"))
    cluster.pass_on(PreAccept, 0, 1)
    return cluster


@pytest.mark.parametrize("kind", [Accept, Commit])
def test_a_second_batch_for_the_same_instance_id_stops_the_replica(cluster, kind):
    other = Batch.of(BatchNumber(0, 9, 9), cluster.sites[1].protocol.state.live[X].batch.packed)
    message = kind(id=X, payload=other, dep=NONE, **({"ballot": 0} if kind is Accept else {}))
    with pytest.raises(InvariantBroken, match=r"instance 0\.1 .* Batch\(0/9/9") as caught:
        cluster.turn(1, Receive(peer=0, message=message))
    assert foreseen(caught.value) is caught.value and exit_code(caught.value) == 1


def test_lowering_a_ballot_or_changing_a_decision_stops_the_replica(cluster):
    state = cluster.sites[1].protocol.state
    state.promise(instance := state.live[X], 5)
    with pytest.raises(InvariantBroken, match="promises ballot 4 as PRE at 5"):
        state.promise(instance, 4)
    state.commit(instance, NOP, NONE)
    with pytest.raises(InvariantBroken, match="promises ballot 7 as COM"):
        state.promise(instance, 7)
    with pytest.raises(InvariantBroken, match="decided a second time"):
        state.commit(instance, instance.batch, NONE)


def test_lowering_a_watermark_stops_the_replica(cluster):
    protocol = cluster.sites[0].protocol
    with pytest.raises(InvariantBroken, match="became durable after slot 1"):
        protocol.coordinator.own_ack_durable(protocol.state.live[X])
    protocol.step(Now(0, 0), Checkpoint(low_watermark=(1, 0, 0)))
    with pytest.raises(InvariantBroken, match="low watermark falls"):
        protocol.step(Now(0, 0), Checkpoint(low_watermark=(0, 1, 0)))


def test_proposing_a_preaccept_that_depends_on_an_unused_slot_of_the_proposer_stops_the_replica(cluster):
    cluster.sites[2].protocol.state.reserved = (0, 0, 1)
    with pytest.raises(InvariantBroken, match="covers a free slot"):
        cluster.submit(2, set_("k", "y"))


@pytest.mark.parametrize("protocol", [name for name, spec in PROTOCOLS.items() if spec.has_leader])
def test_lowering_a_term_or_replacing_a_committed_entry_stops_the_replica(protocol):
    state = ByHand(3, protocol=protocol).sites[1].protocol.state
    state.enter(5)
    with pytest.raises(InvariantBroken, match="falls from 5 to 4"):
        state.enter(4)
    state.commit = 1
    with pytest.raises(InvariantBroken, match="entry 1 is committed"):
        state.put(1, Entry(5, NOP))


def test_a_save_with_a_lower_sequence_number_than_the_last_stops_the_replica():
    gate = Gate(lazy_us=0)
    gate.save(Save(puts=(), write_seq=2))
    with pytest.raises(InvariantBroken, match="save 1 of the protocol follows save 2"):
        gate.save(Save(puts=(), write_seq=1))
