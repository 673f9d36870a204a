"""Paxos, VR and Zab in virtual time: latency, and the start of an epoch."""

import pytest

from epaxos.bench.experiments.compare import CompareOptions, run_compare
from epaxos.protocols.paxos.messages import Prepare
from epaxos.testing.byhand import ByHand, append

NAMES = ("paxos", "vr", "zab")
pytestmark = pytest.mark.slow


def test_the_latency_of_leader_protocols_at_each_site_is_near_its_lower_bound() -> None:
    options = CompareOptions(backend="virtual", protocols=NAMES, conflicts=(0.0,), leaders=("best",), seconds=2)
    cells = run_compare(options, lambda words: None).cells
    assert [cell.protocol for cell in cells] == list(NAMES)
    for site in (site for cell in cells for site in cell.sites.values()):
        assert site.bound_us <= site.execute_us["p50"] <= 1.05 * site.bound_us + 3_000


@pytest.mark.parametrize("n", [1, 2, 3, 4, 7])
def test_a_new_epoch_has_a_leader_before_any_timeout(n: int) -> None:
    cluster = ByHand(n, batch_age_us=0)
    for epoch, protocol in enumerate(("raft", *NAMES), 1):
        cluster.change(epoch % n, protocol=protocol)
        cluster.settle()
        writes = [cluster.submit(i, append("k", "x")) for i in range(n)]
        cluster.settle()
        assert {site.engine.epoch for site in cluster.sites} == {epoch}
        assert all(each.replies for each in writes), protocol


def test_the_first_campaign_of_an_epoch_has_time_for_long_links() -> None:
    cluster = ByHand(3, batch_age_us=0)
    for i in range(3):
        cluster.measure(i, *[10 * cluster.retry_us] * 3)
    cluster.change(0, protocol="paxos")
    while not all(site.engine.epoch for site in cluster.sites):
        cluster.drop(Prepare)
        cluster.deliver(cluster.flights[0])
    cluster.wait(20 * cluster.retry_us)
    assert [site.protocol.status()["elections"] for site in cluster.sites] == [1, 0, 0]
