"""The clock of the cluster: one wrong clock changes nothing."""

import pytest

from epaxos.command import TIME_MAX
from epaxos.engine.cluster_clock import ClusterClock
from epaxos.engine.epochs.peer_states import Peers
from epaxos.engine.submission import Pong
from epaxos.protocols.interface import Now

T_S = 1_800_000_000
DAY_S = 86_400
UP_S = 1_000
"""For how long the replica has been up, which is what its monotonic clock shows."""


def time_s(n: int, own_s: int, *others_s: int, newest_s: int = 0) -> int:
    """The time of a replica whose wall clock is that far ahead of the true time, as those of its peers are."""
    clock = ClusterClock(n)
    for peer, ahead_s in enumerate(others_s, 1):
        clock.on_peer_clock(peer, (T_S + ahead_s - UP_S) * 10**6)
    found_ms = clock.time_ms(Now(UP_S * 10**6, (T_S + own_s) * 10**6), newest_s * 1000)
    return found_ms // 1000 - T_S if found_ms else -T_S


@pytest.mark.parametrize("wrong_s", [DAY_S, -DAY_S, 5, -5])
def test_cluster_time_is_unaffected_by_one_wrong_clock(wrong_s: int) -> None:
    assert time_s(3, wrong_s, 0, 0) == time_s(3, 0, wrong_s, 0) == time_s(3, 0, 0, wrong_s) == 0
    assert time_s(5, wrong_s, 1, -1, 0, 0) == 0


def test_cluster_time_is_unknown_until_a_majority_has_reported_its_clocks() -> None:
    assert time_s(3, 0) == time_s(5, 0, 0) == -T_S
    assert time_s(1, 0) == time_s(3, 0, 0) == time_s(5, 0, 0, 0) == 0


def test_cluster_time_takes_the_slower_of_two_clocks_unless_it_is_behind_the_last_executed_timestamp() -> None:
    assert time_s(3, 0, DAY_S) == time_s(3, DAY_S, 0) == 0
    assert time_s(3, 0, -DAY_S) == -DAY_S
    assert time_s(3, 0, -DAY_S, newest_s=T_S - 60) == time_s(3, -DAY_S, 0, newest_s=T_S - 60) == 0


def test_cluster_time_prefers_a_clock_slightly_behind_the_last_executed_timestamp_to_a_clock_far_ahead() -> None:
    assert time_s(3, 0, DAY_S, newest_s=T_S + 1) == time_s(3, DAY_S, 0, newest_s=T_S + 1) == 0


@pytest.mark.parametrize("idle_s", [0, DAY_S // 2 + 1, DAY_S - 3_600])
def test_cluster_time_ignores_a_clock_that_is_far_behind_the_last_executed_timestamp(idle_s: int) -> None:
    """A lock that got its time would expire as soon as the third voter is heard."""
    assert time_s(3, 0, -DAY_S, newest_s=T_S - idle_s) == time_s(3, -DAY_S, 0, newest_s=T_S - idle_s) == 0


@pytest.mark.parametrize(
    ("n", "others_s", "is_disputed"),
    [
        (3, [61], True),
        (3, [-61], True),
        (3, [60], False),
        (3, [-DAY_S], False),  # the log shows that this clock is wrong
        (3, [DAY_S, 0], False),
        (2, [DAY_S], False),
        (5, [DAY_S, 0], False),
        (5, [DAY_S, DAY_S, 0], True),
    ],
)
def test_the_time_is_disputed_if_only_a_missing_clock_can_decide(n, others_s, is_disputed) -> None:
    clock = ClusterClock(n)
    for peer, ahead_s in enumerate(others_s, 1):
        clock.on_peer_clock(peer, (T_S + ahead_s) * 10**6)
    assert clock.is_disputed(Now(0, T_S * 10**6), (T_S - 3_600) * 1000) == is_disputed


def test_a_jump_of_a_running_clock_disputes_nothing_while_a_voter_is_down() -> None:
    clock, jumped = ClusterClock(3), Now(0, (T_S + DAY_S) * 10**6)
    clock.look(Now(0, T_S * 10**6))
    clock.on_peer_clock(2, T_S * 10**6)
    clock.look(jumped)
    clock.on_peer_clock(1, T_S * 10**6)
    assert not clock.is_disputed(jumped, T_S * 1000)


def test_cluster_time_is_clamped_to_the_range_of_a_batch_timestamp() -> None:
    assert ClusterClock(1).time_ms(Now(0, -DAY_S * 10**6), 0) == 1
    assert ClusterClock(1).time_ms(Now(0, 1 << 60), 0) == TIME_MAX


def test_cluster_time_is_unknown_after_a_host_suspend_until_peers_report_again() -> None:
    clock = ClusterClock(3)
    clock.look(Now(0, 10**12))
    clock.on_peer_clock(1, 10**12)
    clock.on_peer_clock(2, 10**12)
    clock.look(Now(10**6, 10**12 + 10**6 + 999_999))
    assert clock.time_ms(Now(10**6, 10**12 + 10**6), 0) == 10**9 + 1_000
    woken = Now(2 * 10**6, 10**12 + 7_200 * 10**6)
    clock.look(woken)
    assert clock.time_ms(woken, 0) == 0
    clock.on_peer_clock(1, 10**12 + 7_198 * 10**6)
    assert clock.time_ms(woken, 0) == 10**9 + 7_200_000


def test_a_replica_knows_the_offset_of_its_clock_from_cluster_time() -> None:
    clock = ClusterClock(3)
    assert clock.ahead_us(Now(1, 5)) is None
    clock.on_peer_clock(1, 0)
    clock.on_peer_clock(2, 1)
    assert clock.ahead_us(Now(10, 15)) == 4
    assert clock.ahead_us(Now(10, 3)) == -7


def test_cluster_time_uses_the_latest_clock_reading_of_each_peer() -> None:
    clock = ClusterClock(2)
    clock.on_peer_clock(1, 5_000_000)
    clock.on_peer_clock(1, 7_000_000)
    assert clock.time_ms(Now(0, 9_000_000), 0) == 7_000
    assert clock.time_ms(Now(1_000_000, 10_000_000), 0) == 8_000


def test_a_peer_clock_reading_with_unknown_delay_changes_the_estimated_offset_as_little_as_possible() -> None:
    clock, now = ClusterClock(3), Now(0, 1_000)
    clock.look(now)
    for offset_us, age_us_max, ahead_us in [(200, 900, 0), (500, 100, 400), (0, 5_000, 400), (700, 5_000, 300)]:
        for peer in (1, 2):
            clock.on_peer_clock(peer, offset_us, age_us_max)
        assert clock.ahead_us(now) == ahead_us


def test_the_time_given_to_the_protocol_corrects_each_peer_clock_reading_for_network_delay() -> None:
    peers = Peers(0)
    clock, now = ClusterClock(3, peers.links), Now(0, 5_000_000)
    for peer, rtt_us in ((1, 60_000), (2, 200_000)):
        peers.meter(peer).on_pong(Pong(peer, rtt_us))
        peers.meter(peer).on_pong(Pong(peer, 3 * rtt_us))
        clock.on_peer_clock(peer, 9_000_000 - rtt_us // 2)
    assert abs(clock.in_cluster(now, 3).cluster_us - 9_000_000) <= 2_000
    jumped = Now(0, 3_600_000_000)
    clock.look(now)
    clock.look(jumped)
    assert abs(clock.in_cluster(jumped, 3).cluster_us - 9_000_000) <= 2_000
