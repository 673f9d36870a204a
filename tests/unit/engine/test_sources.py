"""The choice of a source: the line of peers, trials and rivals."""

import pytest

from epaxos.engine.epochs.peer_states import Peers
from epaxos.engine.epochs.sources import LOYALTY_US_MAX, Sources
from epaxos.messages import Fetch, Part, Pull, Pulled
from epaxos.testing.byhand import ByHand, set_
from tests.support.fetching import INTACT, balance, left_behind, run

SECOND_US = 1_000_000
A, B, C = PEERS = 1, 2, 3


def judged(rates, **settings):
    """Return sources in which each peer has sent its bytes in a trial of the first second."""
    sources = Sources(Peers(0), SECOND_US, **settings)
    for peer, size_bytes in rates.items():
        sources.begin(peer, 0)
        sources.received(peer, size_bytes)
        assert not sources.judge(peer, SECOND_US - 1) and sources.judge(peer, SECOND_US)
    return sources


def test_each_peer_that_is_left_gets_another_turn_after_the_others():
    sources, asked = judged({}), []
    for _ in range(5):
        asked.append(sources.first(PEERS))
        sources.leave(asked[-1])
    assert asked == [A, B, C, A, B]


@pytest.mark.parametrize(
    ("rates", "share", "rival"),
    [
        ({}, 1, None),
        ({A: 100, B: 100}, 1, C),
        ({A: 100, B: 200, C: 50}, 1, None),
        ({A: 100, B: 100, C: 201}, 1, C),
        ({A: 100, B: 100, C: 1_000}, 0.1, None),
    ],
    ids=["source not judged", "untried", "alike", "faster", "little left"],
)
def test_rival_is_untried_or_would_be_done_in_half_the_time(rates, share, rival):
    assert judged(rates).rival(A, PEERS, SECOND_US, share) == rival


def test_slow_peer_is_a_rival_again_once_its_rate_is_forgotten():
    sources = judged({A: 100, B: 1}, memory_us=10 * SECOND_US)
    assert [sources.rival(A, (A, B), at_s * SECOND_US) for at_s in (10, 11)] == [None, B]


def test_peer_whose_rate_is_forgotten_gets_a_short_trial():
    sources = judged({A: 100}, memory_us=10 * SECOND_US)
    for at_s, is_over in ((5, False), (20, True)):
        sources.begin(A, at_s * SECOND_US)
        assert sources.judge(A, (at_s + 1) * SECOND_US) == is_over


def test_long_answer_arrives_although_the_link_drops_the_end_of_each_large_window():
    cluster = ByHand(spare=1, batch_age_us=0, pull_part_bytes=100)
    cluster.submit(0, set_("k", "x" * 5_000))
    cluster.heal(SECOND_US)
    cluster.restart(3)
    for _ in range(200):
        for flight in cluster.pick(Pull):
            cluster.deliver(flight)
        for flight in cluster.pick(Pulled)[:6]:
            cluster.deliver(flight)
        cluster.drop(Pulled)
        cluster.wait(SECOND_US // 10)
    assert cluster.states()[3] == cluster.states()[0]


def test_trials_double_up_to_their_bound():
    sources = judged({A: 100})
    ends_s = [at_s for at_s in range(2, 100) if sources.judge(A, at_s * SECOND_US)]
    assert ends_s[:4] == [3, 7, 15, 31] and ends_s[-1] - ends_s[-2] == LOYALTY_US_MAX // SECOND_US


def fetch(parts_a_second):
    """Let C fetch 21 parts from A, while each peer sends at most that many. Return the peers that sent part 15."""
    cluster, senders = left_behind("epaxos", keys=20), []
    cluster.restart(2)
    for _ in range(40):
        for peer, count in enumerate(parts_a_second):
            for _ in range(count):
                asked = [each for each in cluster.pick(Fetch) if each.target == peer and each.message.part]
                for flight in asked[:1]:
                    cluster.deliver(flight)
                for flight in cluster.pick(Part):
                    senders += [flight.source] * (flight.message.part == 15)
                    cluster.deliver(flight)
        for flight in [each for each in cluster.flights if not (isinstance(each.message, Fetch) and each.message.part)]:
            cluster.deliver(flight)
        cluster.wait(SECOND_US)
    run(cluster, 5)
    assert balance(cluster, 2) == INTACT
    return senders


@pytest.mark.slow
@pytest.mark.parametrize(("rates", "source"), [((1, 1), 0), ((1, 0), 0), ((1, 10), 1)], ids=["alike", "mute", "faster"])
def test_fetch_moves_only_to_a_faster_rival(rates, source):
    assert set(fetch(rates)) == {source}
