"""A replicated object in a cluster of 0.2.0 and of this version: one state, compared by both."""

from contextlib import ExitStack

import pytest

from epaxos.bench.harness.ports import free_ports
from tests.compat.evaluating import Replica
from tests.compat.program import FILLER_BYTES
from tests.compat.releases import ROOT, release

pytestmark = pytest.mark.e2e

NAMES = ("CA", "VA", "IR")
LIMITS = "\n[limits]\ncheckpoint_bytes = 65536\n"


def call_and_compare(replicas, prefix):
    """Make calls with every type of value at every replica, and have the states compared at a checkpoint."""
    for name, replica in replicas.items():
        replica(f"[getattr(shop, n)(*a, **k) for n, a, k in list(calls('{prefix}{name}'))[:-1]]")
        assert replica("shop.pay('unknown')") == "UnknownOrder"
    before = max(int(replica("replica.status()['checkpoints']['executed']")) for replica in replicas.values())
    is_kept = f"replica.status()['checkpoints']['kept_everywhere'] > {before}"
    # A replica whose disk is busy with an earlier snapshot skips a checkpoint, so one filler may not be enough.
    replicas["VA"].until(f"{is_kept} or shop.ignore(bytes({FILLER_BYTES}))")
    for name, replica in replicas.items():
        replica.until(is_kept)
        assert replica("replica.status()['checkpoints'].get('differs_from', [])") == "[]"
        assert replica(f"shop.everything()['orders']['{prefix}{name}gift'].status is Status.PAID") == "True"


def test_a_mixed_cluster_does_not_diverge(tmp_path, cluster_text):
    if not (old := release("0.2.0")).in_history:
        pytest.skip("the history here does not reach back to 0.2.0: `git fetch --unshallow` gets it")
    source = old.source
    (tmp_path / "cluster.toml").write_text(cluster_text(3, ports=free_ports(6)) + LIMITS)
    with ExitStack() as stack:
        replicas = {name: Replica(stack, tmp_path, name, source) for name in NAMES}
        for replica in replicas.values():
            replica.until("replica.cluster_version == 3")
        for name in NAMES:
            replicas[name].stop()
            replicas[name] = Replica(stack, tmp_path, name, ROOT)
            call_and_compare(replicas, f"{name} is new:")
        replicas["CA"].until("replica.finish_upgrade() == ''")
        for replica in replicas.values():
            replica.until("replica.cluster_version > 3")
        call_and_compare(replicas, "finished:")
    assert not any("states_differ" in (tmp_path / f"{name}.log").read_text() for name in NAMES)
