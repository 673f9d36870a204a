"""The gap between passes in virtual time: five regions under an open load, with free or two shared processors."""

from statistics import mean, median

import pytest

from epaxos import topology
from epaxos.bench.harness.conditions import LossyBench, links_of
from epaxos.bench.harness.virtual import LINKS_UP_US, SECOND_US, VirtualBench
from epaxos.engine.batching import gap
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.sim.processors import Cost, Processors
from tests.support.cases import slow_except

MATRIX = topology.load("gryff5")
COST = Cost(turn_us=200, message_us=350, processors=2)
"""Messages alone saturate the processors at under 100 batches a second and site."""
BEGIN_US = LINKS_UP_US + 2 * SECOND_US


def latency_us(protocol, rate_per_s, seconds, *, cost=None, conditions=None, seed=1):
    """Load all sites. Return the mean of their medians and the p99, over the second half of the time."""
    kind = LossyBench if conditions else VirtualBench
    bench = kind(MATRIX, protocol=protocol, leader=None if protocol == "epaxos" else MATRIX.index("CA"), seed=seed)
    bench.run_until(BEGIN_US)
    if conditions:
        bench.change(links_of(MATRIX, conditions))
    bench.processors, until_us = cost and Processors(cost), BEGIN_US + seconds * SECOND_US
    for site in range(5):
        bench.open_loop(
            site,
            rate_per_s=rate_per_s,
            from_us=BEGIN_US,
            until_us=until_us,
            key=lambda number, site=site: b"%d/%d" % (site, number),
        )
    bench.run_until(until_us + 3 * SECOND_US)
    asked = [each for each in bench.asked if 2 * each.asked_us >= BEGIN_US + until_us]
    medians_us = [median(each.took_us for each in asked if each.site == site) for site in range(5)]
    return mean(medians_us), sorted(each.took_us for each in asked)[len(asked) * 99 // 100]


@pytest.mark.parametrize("protocol", slow_except(PROTOCOLS, "epaxos"))
def test_the_gap_between_batches_lowers_the_latency_of_cpu_bound_replicas(protocol, monkeypatch):
    with_us, _ = latency_us(protocol, 150, 2, cost=COST)
    monkeypatch.setattr(gap, "GAP_MAX_US", 0)
    assert with_us < 0.95 * latency_us(protocol, 150, 2, cost=COST)[0]


@pytest.mark.parametrize("protocol", slow_except(["epaxos", "raft"], "epaxos"))
def test_the_gap_between_batches_does_not_slow_a_light_load(protocol, monkeypatch):
    median_us, p99_us = latency_us(protocol, 20, 4)
    monkeypatch.setattr(gap, "GAP_MAX_US", 0)
    free_median_us, free_p99_us = latency_us(protocol, 20, 4)
    assert median_us < free_median_us + 500 and p99_us < free_p99_us + 3_000


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
@pytest.mark.parametrize("conditions", ["jitter=5ms", "jitter=20ms", "loss=1%"])
def test_the_gap_between_batches_does_not_mistake_lossy_links_for_load(protocol, conditions, monkeypatch):
    def mean_us():
        seeds = range(10) if "loss" in conditions else [1]  # which messages are lost moves one run by up to a tenth
        return mean(latency_us(protocol, 25, 12, conditions=conditions, seed=seed)[0] for seed in seeds)

    with_us = mean_us()
    monkeypatch.setattr(gap, "GAP_MAX_US", 0)
    assert with_us < 1.03 * mean_us()
