"""The part of a round trip that an overload causes, and the part that is distance."""

from __future__ import annotations

from epaxos.net.backlog import DISTANCE_SAMPLES, STUCK_BYTES, BacklogMeter
from epaxos.net.outbox import Outbox


def backlogs_ms(rtts_ms, *, sent_bytes, outbox_bytes=0, idle_at=None):
    """Ping an idle link of 100 ms, and then a loaded one with these round trips. Return the backlog of each."""
    outbox = Outbox(max_bytes=1 << 30)
    meter = BacklogMeter(outbox)
    assert meter.backlog_us(100_000) == 0
    outbox.queue_bytes = outbox_bytes
    found = []
    for step, rtt_ms in enumerate(rtts_ms):
        outbox.taken_bytes += 0 if step == idle_at else sent_bytes
        found.append(meter.backlog_us(rtt_ms * 1_000) // 1_000)
    return found


def test_round_trips_that_grow_and_shrink_under_load_are_a_backlog_before_the_outbox_fills():
    rtts_ms = [*range(300, 3_000, 200), 1_000]
    assert backlogs_ms(rtts_ms, sent_bytes=200_000) == [each - 100 for each in rtts_ms]


def test_steady_round_trips_are_a_backlog_while_the_outbox_is_stuck():
    assert backlogs_ms([5_000] * 99, sent_bytes=200_000, outbox_bytes=STUCK_BYTES + 1) == [4_900] * 99


def test_queue_that_builds_up_and_then_stands_still_in_deep_buffers_stays_a_backlog():
    rtts_ms = [*range(300, 4_000, 400), *[4_000] * 200]
    assert backlogs_ms(rtts_ms, sent_bytes=200_000) == [each - 100 for each in rtts_ms]


def test_queue_that_grows_by_a_hundredth_with_each_ping_is_a_backlog():
    rtts_ms = [int(100 * 1.01**step) for step in range(400)]
    assert backlogs_ms(rtts_ms, sent_bytes=200_000)[30:] == [each - 100 for each in rtts_ms[30:]]


def test_route_that_grows_unevenly_under_a_lasting_load_becomes_distance_in_the_end():
    assert backlogs_ms([1_500, 900, *[600] * 600], sent_bytes=200_000)[520:] == [0] * 82


def test_route_that_grows_in_small_steps_is_distance_once_the_link_is_idle():
    rtts_ms = [*range(300, 4_000, 400), *[4_000] * 20]
    assert backlogs_ms(rtts_ms, sent_bytes=200_000, idle_at=20)[19:] == [3_900, *[0] * 10]


def test_longer_route_is_distance_at_once_on_an_idle_link():
    assert backlogs_ms([2_000] * 20, sent_bytes=1_000) == [0] * 20


def test_longer_route_is_distance_after_a_few_pings_on_a_loaded_link():
    assert backlogs_ms([2_000] * 20, sent_bytes=200_000)[8:] == [0] * 12


def test_longer_route_with_jitter_becomes_distance_on_a_loaded_link():
    assert max(backlogs_ms([1_000, 1_400] * 50, sent_bytes=200_000)[DISTANCE_SAMPLES:]) == 400
