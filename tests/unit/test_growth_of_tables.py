"""Replicas reach the same number of keys at the same moment. So a table that grew at once would stall them all."""

from __future__ import annotations

import pytest

from epaxos import accel
from epaxos.command import Entry
from epaxos.ids import InstanceId
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import Kv
from epaxos.protocols.epaxos.conflicts import ConflictIndex
from epaxos.runtime import system
from tests.support.kv import batch

KEYS_A_BATCH = 400


def page_faults(index, kv):
    from resource import RUSAGE_THREAD, getrusage

    for slot in range(1, 200):
        writes = batch(*[(Entry(Op.SET, 0, b"%d/%d" % (slot, at), b"v"),) for at in range(KEYS_A_BATCH)])
        before = getrusage(RUSAGE_THREAD).ru_minflt
        index.register(InstanceId(0, slot, 0), writes)
        kv.apply_batch(writes, [KEYS_A_BATCH])
        yield getrusage(RUSAGE_THREAD).ru_minflt - before


@pytest.mark.skipif(not system.IS_LINUX or accel.FORCED_PURE, reason="there is one version")
def test_no_batch_is_the_first_to_use_many_pages():
    """A table grows at the same batch at every replica. The faults of the process's other memory do not repeat."""
    replicas = [page_faults(ConflictIndex(5), Kv()) for _ in range(3)]
    faults = list(map(min, *replicas))
    assert max(faults[50:]) < 150
