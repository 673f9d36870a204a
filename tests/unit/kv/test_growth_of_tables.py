"""Replicas reach the same number of keys at the same moment. So a table that grew at once would stall them all."""

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import pytest

from epaxos._ext.conflicts import ConflictIndex
from epaxos.command import Entry
from epaxos.ids import InstanceId
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import Kv
from epaxos.runtime import accel, system
from tests.support.kv import batch

KEYS_A_BATCH = 400


def most_page_faults():
    from resource import RUSAGE_THREAD, getrusage

    index, kv, faults = ConflictIndex(5), Kv(), []
    for slot in range(1, 200):
        writes = batch(*[(Entry(Op.SET, 0, b"%d/%d" % (slot, at), b"v"),) for at in range(KEYS_A_BATCH)])
        before = getrusage(RUSAGE_THREAD).ru_minflt
        index.register(InstanceId(0, slot, 0), writes)
        kv.apply_batch(writes, [KEYS_A_BATCH])
        faults.append(getrusage(RUSAGE_THREAD).ru_minflt - before)
    return max(faults[50:])


@pytest.mark.skipif(not system.IS_LINUX or accel.FORCED_PURE, reason="there is one version")
def test_no_batch_is_the_first_to_use_many_pages():
    """It takes a new process. After another test has forked, the reuse of freed memory causes page faults too."""
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        assert pool.submit(most_page_faults).result() < 150
