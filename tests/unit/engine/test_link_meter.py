"""The meter of a link on long series of pings. The scenarios `the-meter-sees-…` have a case for each of its rules."""

import pytest

from epaxos.engine.epochs.link_meter import FILLED_PINGS, KEPT_PINGS, RECENT_PINGS, LinkMeter
from epaxos.engine.submission import Pong
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.protocols.interface import PeerDown
from epaxos.testing.byhand import ByHand


def backlogs_ms(rtts_ms):
    """Ping an idle link of 100 ms, and then a loaded one with these round trips. Return the backlog of each."""
    meter, found = LinkMeter(INTERNAL_LIMITS), []
    meter.on_pong(Pong(1, 100_000))
    for rtt_ms in rtts_ms:
        meter.on_pong(Pong(1, rtt_ms * 1_000, sent_bytes=200_000))
        found.append(meter.backlog_us // 1_000)
    return found


def test_round_trips_that_grow_and_shrink_under_load_are_a_backlog_before_the_outbox_fills():
    rtts_ms = [*range(700, 3_000, 200), 1_000]
    assert backlogs_ms(rtts_ms) == [each - 100 for each in rtts_ms]


def test_queue_that_grows_by_a_hundredth_with_each_ping_is_a_backlog():
    rtts_ms = [int(100 * 1.01**step) for step in range(400)]
    assert backlogs_ms(rtts_ms)[200:] == [each - 100 for each in rtts_ms[200:]]


def test_slightly_longer_route_under_load_is_a_queue_only_for_a_few_pings():
    meter, queued = LinkMeter(INTERNAL_LIMITS), 0
    for rtt_us in [70_000] * 100 + [130_000] * 100:
        meter.on_pong(Pong(1, rtt_us, sent_bytes=200_000))
        queued += meter.reading(1).is_queued
    assert queued == RECENT_PINGS - 1


def test_voters_stay_near_under_load_until_their_links_break():
    cluster = ByHand(3)
    rounds = cluster.sites[0].engine.admission.rounds
    cluster.turn(0, Pong(1, 200), *[Pong(1, 20_000)] * 100)
    assert rounds.is_near
    cluster.turn(0, Pong(2, 70_000))
    assert not rounds.is_near
    cluster.turn(0, PeerDown(peer=2))
    assert rounds.is_near
    cluster.turn(0, PeerDown(peer=1))
    assert not rounds.is_near


def verdicts(*pongs, rtt_us=100_000):
    """Return after each of these pongs whether the link is lossy."""
    meter, found = LinkMeter(INTERNAL_LIMITS), []
    for fields in pongs:
        meter.on_pong(Pong(1, **{"rtt_us": rtt_us, "segment_rtt_us": rtt_us, **fields}))
        found.append(meter.is_lossy)
    return found


def test_a_far_link_is_lossy_for_a_while_after_a_loss():
    assert verdicts({}, *[{"lost": 1}] * KEPT_PINGS) == [False, *[True] * (KEPT_PINGS - 1), False]
    assert verdicts({"lost": 1}, rtt_us=1_000) == [False]


def test_a_segment_that_has_arrived_twice_was_no_loss():
    assert verdicts({"lost": 1}, {"lost": 0}) == [True, False]


def test_a_ping_that_waits_for_a_repair_does_not_end_the_copies():
    assert verdicts({"lost": 1}, {"lost": 2, "rtt_us": 400_000, "sent_bytes": 20_000}) == [True, True]


@pytest.mark.parametrize("sign", [{"segment_rtt_us": 200_000}, {"unsent_bytes": 20_000}, {"queue_bytes": 20_000}])
@pytest.mark.parametrize(("copying", "paused"), [(0, KEPT_PINGS), (3, FILLED_PINGS), (30, KEPT_PINGS)])
def test_a_full_link_is_not_lossy_for_long_and_for_longer_if_its_copies_had_just_begun(sign, copying, paused):
    pongs = [{"lost": lost} for lost in range(1, copying + paused + 2)]
    pongs[copying] |= sign
    assert verdicts(*pongs) == [*[True] * copying, *[False] * paused, True]


def test_a_new_connection_counts_its_own_losses():
    meter = LinkMeter(INTERNAL_LIMITS)
    for _ in range(KEPT_PINGS):
        meter.on_pong(Pong(1, 100_000, lost=9))
    meter.on_link_down()
    meter.on_pong(Pong(1, 100_000, lost=1))
    assert meter.is_lossy
