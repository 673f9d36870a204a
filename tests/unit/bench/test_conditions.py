"""The words of `--links` mean the same for the router of a lab and in virtual time."""

from itertools import pairwise
from random import Random
from statistics import mean, median

import pytest

from epaxos.bench.harness.conditions import SEGMENT_BYTES, LossyBench, links_of
from epaxos.topology import load
from epaxos.topology.lab.router import MTU, Way

MATRIX = load("gryff5", ["CA", "VA", "IR"])


def delays_us(conditions, gap_us, segments=1):
    """Return how long each of many messages from CA to VA takes in virtual time."""
    network = LossyBench(MATRIX).network
    network.change(0, 1, links_of(MATRIX, conditions)["CA", "VA"])
    return [network.arrivals(0, 1, at, "", segments * SEGMENT_BYTES)[0] - at for at in range(0, 4000 * gap_us, gap_us)]


def test_later_conditions_add_to_earlier_ones_on_the_links_that_they_name():
    links = links_of(MATRIX, "loss=1% jitter=2ms, CA-VA rate=10mbit, VA>CA loss=2%")
    assert (links["CA", "VA"].loss, links["VA", "CA"].loss, links["CA", "IR"].loss) == (0.01, 0.02, 0.01)
    assert [pair for pair, link in links.items() if link.rate_bps] == [("CA", "VA"), ("VA", "CA")]
    assert (links["CA", "VA"].delay_us, links["CA", "VA"].jitter_us) == (36_000, 2_000)


@pytest.mark.parametrize("conditions", ["delay=80ms", "rate=10mbit", "rate=5mbit", "jitter=20ms"])
def test_messages_take_as_long_as_their_packets_in_a_lab(conditions):
    way, rng = Way(1, links_of(MATRIX, conditions)["CA", "VA"]), Random(1)
    times_us = range(0, 10**6 if conditions == "rate=5mbit" else 4 * 10**7, 10**4)  # an overloaded queue fills
    in_lab = [max(way.arrival_ns(at * 1000, MTU, rng) for _ in range(5)) / 1000 - at for at in times_us]
    assert mean(delays_us(conditions, 10**4, segments=5)[: len(in_lab)]) == pytest.approx(mean(in_lab), rel=0.02)


def test_a_lost_segment_arrives_late_and_holds_back_what_follows():
    late = [us - 36_000 for us in delays_us("loss=2%", 10**6, segments=5) if us > 50_000]
    assert len(late) / 4000 == pytest.approx(1 - 0.98**5, rel=0.15) and min(late) >= 1.25 * 72_000
    close = delays_us("loss=2%", 10**4)
    assert all(later >= earlier - 10**4 for earlier, later in pairwise(close))
    assert sum(us > 50_000 for us in close) / 4000 > 5 * 0.02


@pytest.mark.parametrize(("gap_us", "round_trips"), [(10_000, 1.25), (36_000, 1.5), (10**6, 2)])
def test_a_busy_link_repairs_a_loss_sooner_than_a_quiet_one(gap_us, round_trips):
    jumps_us = [
        later - earlier for earlier, later in pairwise(delays_us("loss=1%", gap_us)) if later > earlier + 50_000
    ]
    assert median(jumps_us) == pytest.approx(round_trips * 72_000, rel=0.02)


def test_the_small_messages_of_one_turn_are_lost_together_and_as_seldom_as_one():
    network = LossyBench(MATRIX).network
    network.change(0, 1, links_of(MATRIX, "loss=5%")["CA", "VA"])
    times_us = range(10**6, 4001 * 10**6, 10**6)
    turns = [{network.arrivals(0, 1, at, "", 100)[0] - at for _ in range(10)} for at in times_us]
    assert {len(each) for each in turns} == {1}
    assert sum(max(each) > 50_000 for each in turns) / 4000 == pytest.approx(0.05, rel=0.2)
