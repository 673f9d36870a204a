"""The pace in virtual time: five regions whose replicas share two processors, under an open load."""

from statistics import mean, median

import pytest

from epaxos import topology
from epaxos.bench.harness.conditions import LossyBench, links_of
from epaxos.bench.harness.virtual import LINKS_UP_US, SECOND_US, VirtualBench
from epaxos.engine.batching import pace
from epaxos.protocols.registry import PROTOCOLS
from epaxos.testing.mutants import Mutant
from epaxos.testing.sim.processors import Cost, Processors
from tests.mutants.leases import mutate

MATRIX = topology.load("gryff5")
COST = Cost(turn_us=200, message_us=350, processors=2)
"""Messages alone saturate the processors at under 100 batches a second and site."""
BEGIN_US = LINKS_UP_US + 2 * SECOND_US


def cluster(protocol="epaxos", cost=COST, kind=VirtualBench):
    bench = kind(MATRIX, protocol=protocol, leader=None if protocol == "epaxos" else MATRIX.index("CA"))
    bench.run_until(BEGIN_US)
    bench.processors = cost and Processors(cost)
    return bench


def load(bench, rate_per_s, seconds, sites=range(5)):
    """Load these sites. Return the interval of each, ten times a second."""
    from_us, intervals_us = bench.now_us, []
    for site in sites:
        until_us = from_us + seconds * SECOND_US
        bench.open_loop(
            site,
            rate_per_s=rate_per_s,
            from_us=from_us,
            until_us=until_us,
            key=lambda number, site=site: b"%d/%d/%d" % (from_us, site, number),
        )
    for tenth in range(1, 10 * seconds + 1):
        bench.run_until(from_us + tenth * SECOND_US // 10)
        intervals_us.append([bench.nodes[site].engine.admission.pace.interval_us for site in sites])
    return intervals_us


def median_us(bench, seconds):
    """Return the mean of the sites' medians over the last seconds, once all commands are answered."""
    from_us = bench.now_us - seconds * SECOND_US
    bench.run_until(bench.now_us + 3 * SECOND_US)
    asked = [each for each in bench.asked if each.asked_us >= from_us]
    return mean(median(each.took_us for each in asked if each.site == site) for site in {each.site for each in asked})


def with_and_without(monkeypatch, run):
    paced = run()
    monkeypatch.setattr(pace, "GAIN", 0)
    return paced, run()


@pytest.mark.parametrize(
    "protocol", [pytest.param(name, marks=[pytest.mark.slow] * (name != "raft")) for name in PROTOCOLS]
)
def test_a_pace_lowers_the_latency_of_replicas_that_lack_processors(protocol, monkeypatch):
    def run():
        load(bench := cluster(protocol), 150, 4)
        return median_us(bench, 1)

    paced_us, unpaced_us = with_and_without(monkeypatch, run)
    assert paced_us < 0.95 * unpaced_us


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
def test_the_interval_settles_and_ends_with_the_load(protocol):
    load(idle := cluster(protocol), 2, 10)
    bench = cluster(protocol)
    settled_us = [mean(each) for each in load(bench, 150, 12)[50:]]
    assert min(settled_us) > 0.6 * max(settled_us)
    load(bench, 2, 15)
    assert median_us(bench, 10) < 1.03 * median_us(idle, 10)


def test_a_lone_command_never_waits_for_the_pace():
    bench = cluster()
    assert load(bench, 150, 2)[-1][0] > 20_000
    bench.processors = None
    while bench.nodes[0].engine.admission.in_flight.undecided or bench.nodes[0].engine.admission.queue.commands:
        bench.run_until(bench.now_us + 1_000)
    admission = bench.nodes[0].engine.admission
    admission.pace.next_us += SECOND_US
    bench.ask(0, b"lone", b"v")
    bench.run_until(bench.now_us + 1)
    assert admission.pace.interval_us > 0 and admission.in_flight.undecided == 1


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["epaxos", "raft"])
@pytest.mark.parametrize("conditions", ["jitter=5ms", "jitter=20ms", "loss=1%"])
def test_lossy_links_are_not_taken_for_load(protocol, conditions, monkeypatch):
    def run():
        bench = cluster(protocol, None, LossyBench)
        bench.change(links_of(MATRIX, conditions))
        load(bench, 25, 12)
        return median_us(bench, 10)

    paced_us, unpaced_us = with_and_without(monkeypatch, run)
    assert paced_us < 1.03 * unpaced_us


def test_pings_that_wait_behind_the_load_are_not_taken_for_jitter():
    bench = cluster()
    for waited_us in range(80_000, 280_000, 20_000):
        bench.nodes[0].engine.admission.measured(MATRIX.index("OR"), 60_000 + waited_us)
    assert load(bench, 150, 2)[-1][0] > 20_000


def test_a_steady_delay_is_not_taken_for_load():
    one = pace.Pace(near_us=5_000, burst=4)
    for at in range(90):
        one.closed(closed_us := 40_000 * at)
        one.decided(closed_us + (147_000 + at % 3 * 400 if at else 137_000), closed_us, "hot")
        assert one.interval_us < 10_000


def test_the_pace_outlasts_an_epoch():
    bench = cluster()
    load(bench, 150, 2)
    admission = bench.nodes[0].engine.admission
    admission.enter(bench.nodes[0].engine.me)
    assert admission.pace.interval_us > 20_000


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["OR", "JP"])
def test_the_longer_way_round_a_dead_peer_is_not_taken_for_load(victim):
    bench = cluster(cost=None)
    load(bench, 50, 1)
    bench.cut_power(MATRIX.index(victim))
    intervals_us = load(bench, 50, 3, [at for at, site in enumerate(MATRIX.sites) if site != victim])
    assert max(map(max, intervals_us[10:])) < 5_000


_PACE = "epaxos.engine.batching.pace"
BROKEN = {
    "pace-takes-jitter-for-load": (
        (_PACE, "max(MARGIN_US, self._jitter_us)", "MARGIN_US"),
        lambda patch: test_lossy_links_are_not_taken_for_load("epaxos", "jitter=20ms", patch),
    ),
    "pace-takes-load-for-jitter": (
        (_PACE, "each[len(each) // 16]", "each[len(each) // 4]"),
        lambda _: test_pings_that_wait_behind_the_load_are_not_taken_for_jitter(),
    ),
    "pace-takes-a-steady-delay-for-load": (
        (_PACE, ", upper_us - lower_us - MARGIN_US)", ")"),
        lambda _: test_a_steady_delay_is_not_taken_for_load(),
    ),
    "pace-holds-a-lone-command": (
        ("epaxos.engine.batching.admission", "queue.bytes), self.paced_until_us", "queue.bytes), self.pace.next_us"),
        lambda _: test_a_lone_command_never_waits_for_the_pace(),
    ),
}


@pytest.mark.parametrize("name", BROKEN)
def test_a_mutant_of_the_pace_dies(name, monkeypatch):
    edit, test = BROKEN[name]
    mutate(Mutant(name=name, story=name, edits=(edit,)), monkeypatch)
    with pytest.raises(AssertionError):
        test(monkeypatch)
