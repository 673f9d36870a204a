"""Pings tell a full link from a slow disk, also if they vary."""

from random import Random

import pytest

from epaxos.engine.epochs.link_meter import LinkMeter
from epaxos.engine.submission import Pong
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.protocols.epaxos.peer_hints import Peers
from epaxos.protocols.interface import PING_US, Rtt

MS = 1_000


class Link:
    """A link of 60 ms to peer 1, with up to `jitter_us` more in each direction."""

    def __init__(self, jitter_us: int) -> None:
        self.peers, self.now_us, self._jitter_us, self._rng = Peers(2, 100 * MS), 0, jitter_us, Random(1)
        self._meter = LinkMeter(INTERNAL_LIMITS)

    def ping(self, queue_us: int = 0) -> bool:
        """Measure once, and return whether the link counts as clear."""
        rtt_us = 60 * MS + queue_us + sum(self._rng.randint(0, self._jitter_us) for _ in range(2))
        self.now_us += PING_US + rtt_us
        self._meter.on_pong(Pong(1, rtt_us))
        self.peers.measured(self._meter.reading(1), self.now_us)
        return self.peers.is_clear(1, self.now_us)


@pytest.mark.parametrize("jitter_us", [0, 50 * MS, 100 * MS])
def test_ping_times_tell_network_jitter_from_a_congested_link(jitter_us: int) -> None:
    link = Link(jitter_us)
    assert all([link.ping() for _ in range(100)][20:])
    assert not link.peers.is_clear(1, link.now_us + PING_US + 800 * MS), "a ping is overdue"
    assert not link.ping(800 * MS)


def test_lasting_congestion_of_a_link_does_not_become_its_baseline_round_trip() -> None:
    link = Link(0)
    link.ping()
    assert not any(link.ping((1 + number % 4) * 500 * MS) for number in range(200))


def reading(peer, backlog_us=0):
    """Return what the meter shows of a link of 60 ms, whose last ping had this backlog."""
    rtt_us = 60 * MS + backlog_us
    return Rtt(peer=peer, rtt_us=rtt_us, backlog_us=backlog_us, distance_us=60 * MS, least_us=60 * MS)


def five_with_backlogs(*peers: int) -> Peers:
    """Return the hints of replica 0. All links have 60 ms, and the last pings to `peers` had a backlog of 9 s."""
    hints = Peers(5, 100 * MS)
    for peer in range(1, 5):
        hints.measured(reading(peer), 0)
    for peer in peers:
        hints.measured(reading(peer, 9_000 * MS), 0)
    return hints


def test_only_a_minority_is_left_behind_and_broken_links_count_towards_it() -> None:
    assert not five_with_backlogs(1, 2, 3).left_behind
    hints = five_with_backlogs(1, 2)
    assert hints.left_behind == {1, 2}
    hints.link_down(3, 0)
    assert not hints.left_behind
    hints.link_up(3)
    assert hints.left_behind == {1, 2}
    hints.measured(reading(1), 0)
    assert hints.left_behind == {2}


def test_round_trip_of_a_peer_that_is_left_behind_is_its_distance() -> None:
    hints = five_with_backlogs(*[1] * 20)
    assert hints.rtt_us == [0, *[60 * MS] * 4]
    assert hints.round_trip_us == 120 * MS
