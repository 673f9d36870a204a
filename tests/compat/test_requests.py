"""The rows of `once` wait for cluster version 14, since voters of 0.14.0 would run a repeat, and drop the rows."""

from contextlib import ExitStack

import pytest

from epaxos.bench.harness.ports import free_ports
from epaxos.objects.service.once import ONCE_SINCE
from tests.compat.evaluating import Replica
from tests.compat.releases import ROOT, release

pytestmark = pytest.mark.e2e

NAMES = ("CA", "VA", "IR")


def test_once_neither_diverges_nor_loses_a_call_beside_voters_of_the_last_release(tmp_path, cluster_text):
    def start(name, source):
        replicas[name] = Replica(stack, tmp_path, name, source, "request_replica")

    def compare(keys):
        assert [replica("desk.all()") for replica in replicas.values()] == [repr(keys)] * 3
        number = replicas["CA"]("replica.snapshot(fresh=True).checkpoint")
        for replica in replicas.values():
            replica.until(f"replica.status()['checkpoints']['kept_everywhere'] >= {number}")

    if not (last := release("0.14.0")).in_history:
        pytest.skip("the history here does not reach back to 0.14.0: `git fetch --unshallow` gets it")
    (tmp_path / "cluster.toml").write_text(cluster_text(3, ports=free_ports(6)))
    replicas = {}
    with ExitStack() as stack:
        for name in NAMES:
            start(name, last.source)
        assert replicas["CA"]("desk.draw('old')") == "1"
        replicas["CA"].kill()
        start("CA", ROOT)
        assert replicas["CA"]("desk.draw('early')") == "too_new"
        assert replicas["VA"]("desk.draw('old')") == "2"
        compare(["old", "old"])
        for name in "VA", "IR":
            replicas[name].stop()
            start(name, ROOT)
        replicas["CA"].until("replica.finish_upgrade() == ''")
        replicas["CA"].until(f"replica.cluster_version == {ONCE_SINCE}")
        assert replicas["CA"]("desk.draw('new')") == "3"
        compare(["old", "old", "new"])
        replicas["IR"].kill()
        start("IR", ROOT)
        assert replicas["IR"]("desk.draw('new')") == "3"
        compare(["old", "old", "new"])
    assert not any("states_differ" in (tmp_path / f"{name}.log").read_text() for name in NAMES)
