"""A starving coordinator holds up the keys of its long batch, but no other keys (R11, R13)."""

from __future__ import annotations

import pytest

from epaxos.command import Batch, whole
from epaxos.ids import BatchNumber, InstanceId
from epaxos.packing import pack_barrier, pack_commands
from epaxos.protocols.epaxos.messages import PreAccept, StillSending
from epaxos.protocols.interface import Heard, Receive
from epaxos.storage.identity import NEWEST_VERSION
from epaxos.testing.byhand import SECRET, ByHand, set_

A, B, C = range(3)
LONG = set_("k", "v" * 50_000)
PACKED = {
    "keyed": pack_commands(SECRET, [LONG]),
    "keyless": pack_commands(SECRET, [whole(LONG)]),
    "checkpoint": pack_barrier(),
}


@pytest.mark.parametrize(
    ("of_a", "waiting", "is_recovered"),
    [
        ("keyed", "keyed", False),
        ("keyed", "keyless", True),
        ("keyed", "checkpoint", True),
        ("keyless", "keyless", False),
        ("keyless", "checkpoint", True),
        ("unknown", "keyless", False),
        ("unknown", "checkpoint", True),
    ],
)
def test_batch_of_a_starving_coordinator_is_recovered_only_if_other_keys_wait(of_a, waiting, is_recovered):
    cluster = ByHand(3)
    cluster.turn(B, Heard(peer=A, is_sending=True), Receive(peer=A, message=StillSending(epoch=0, lane=A)))
    for lane, kind in (A, of_a), (C, waiting):
        if kind != "unknown":
            batch = Batch.of(BatchNumber(lane, 1, 1), PACKED[kind], version=NEWEST_VERSION)
            message = PreAccept(id=InstanceId(0, 1, lane), payload=batch, init_dep=(0, 0, 0))
            cluster.turn(B, Receive(peer=lane, message=message))
    cluster.poke(B, lambda protocol: protocol.recovery.start([protocol.state.touch(InstanceId(0, 1, A))]))
    assert cluster.sites[B].protocol.recovery.started == is_recovered
