"""Chooses the peer from which this replica copies a snapshot or the log, and how much it asks for at a time.

A fetch and a pull each have a `Sources`, and follow the same rules. The peers stand in a *line*, whose head is asked. A
source that is silent, or has nothing to give, goes to the end of the line. A slow source gives way to a faster one. Say
that C returns, and copies an epoch from A, whose links carry 2 Mbit/s. C does not vote meanwhile, so B would have to
commit all its writes through A's links.

Pings cannot tell an idle narrow link from a wide one, so the transfer itself is the measurement. A *trial* is a period
in which a peer sends as fast as it can. After each trial of the source, a *rival* gets a turn: a peer that is untried,
or was much faster. If this replica's own link is the narrow one, each peer is tried once, and the search rests.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from epaxos.engine.epochs.peer_states import Peers
from epaxos.ids import PeerId
from epaxos.protocols.arrivals import Arrivals
from epaxos.protocols.interface import NEVER

PARTS_MIN: Final = 4
"""The smallest window, in parts. A transfer starts with it."""
SLACK_US: Final = 50_000
"""Added to the round trips of a request. It allows for the turns and syncs at both ends."""
LOYALTY_US_MAX: Final = 30_000_000
"""The longest time for which a source may be slow or silent before another peer gets its turn.

Below this bound, a source has about as long as the transfer has taken so far, since a change may waste that much work.
"""
FASTER: Final = 2
"""A rival must be this many times as fast as the source. Rates that are closer may differ by chance."""


def window_parts(arrivals: Arrivals, round_trip_us: int, now_us: int) -> int:
    """Return the *window*: how many parts may be requested and unanswered.

    It is the number of parts that arrived in the last two round trips, plus a few. So it grows until the link is full,
    and votes on that link then queue for about two round trips. `round_trip_us` must not include time in that queue.
    Otherwise a larger window would lengthen the queue, which would enlarge the window again.
    """
    return PARTS_MIN + arrivals.since(now_us - 2 * round_trip_us - SLACK_US)


@dataclass(slots=True)
class _Trial:
    """The bytes that a peer has sent since some time."""

    since_us: int
    length_us: int
    size_bytes: int = 0

    def rate(self, until_us: int) -> int:
        """Return the bytes a second, if no more arrive until that time."""
        return self.size_bytes * 1_000_000 // max(1, until_us - self.since_us)


class Sources:
    """The order in which peers are asked, and how fast each has sent."""

    def __init__(self, peers: Peers, trial_us: int, memory_us: int = NEVER) -> None:
        """`trial_us` is the length of a first trial. After `memory_us`, a peer counts as untried again."""
        self._peers = peers
        self._trial_us = trial_us
        self._memory_us = memory_us
        self._turns = 0
        self._places: dict[PeerId, int] = {}
        """Each peer's place in the line: below 0 if it was preferred, and above 0 if it was left."""
        self._trials: dict[PeerId, _Trial] = {}
        self._rates: dict[PeerId, tuple[int, int]] = {}
        """For each peer: the bytes a second of its last trial, and the time at which that ended."""

    # -- the line

    def nearest(self, peers: Iterable[PeerId]) -> list[PeerId]:
        """Return the voters by their distance, and then the learners.

        A learner may have begun with a snapshot. It would pass on that snapshot in place of the log, and this replica's
        consumers would get `LogTruncated`.
        """
        return sorted(peers, key=lambda peer: (peer not in self._peers.lanes, self._peers.distance_us(peer, NEVER)))

    def first(self, peers: Sequence[PeerId]) -> PeerId:
        """Return the peer to ask. Among the peers that were never left or preferred, the given order decides."""
        return min(peers, key=lambda peer: self._places.get(peer, 0))

    def leave(self, peer: PeerId) -> None:
        """Put a peer at the end of the line, so that each of the others gets its turn."""
        self._turns += 1
        self._places[peer] = self._turns

    def prefer(self, peer: PeerId) -> None:
        """Put a peer at the head of the line."""
        self._turns += 1
        self._places[peer] = -self._turns

    # -- trials

    def begin(self, peer: PeerId, now_us: int) -> None:
        """Begin a peer's trial, or begin it again. A first trial allows four round trips for the window to grow.

        A peer whose rate is forgotten gets a first trial again, since it may still be slow.
        """
        if peer in self._trials and self.rate(peer, now_us) != NEVER:
            self._trials[peer] = _Trial(now_us, self._trials[peer].length_us)
        else:
            self._trials[peer] = _Trial(now_us, self._first_trial_us(peer))

    def _first_trial_us(self, peer: PeerId) -> int:
        return self._trial_us + 4 * self._peers.distance_us(peer)

    def received(self, peer: PeerId, size_bytes: int) -> None:
        """Count bytes of a peer whose trial has begun."""
        self._trials[peer].size_bytes += size_bytes

    def judge(self, peer: PeerId, now_us: int) -> bool:
        """If a peer's trial is over, record its rate, begin a trial of twice the length, and return True."""
        trial = self._trials[peer]
        if now_us < trial.since_us + trial.length_us:
            return False
        self._rates[peer] = trial.rate(now_us), now_us
        self._trials[peer] = _Trial(now_us, min(2 * trial.length_us, LOYALTY_US_MAX))
        return True

    def rule_out(self, peer: PeerId, now_us: int) -> None:
        """Record that a peer cannot send what is needed, so that it is not a rival."""
        self._rates[peer] = 0, now_us

    def end_trials(self) -> None:
        """Record that nothing is left to copy. The next trials are short again."""
        self._trials.clear()

    def rival(self, source: PeerId, peers: Iterable[PeerId], now_us: int, share: float = 1) -> PeerId | None:
        """Return the peer to try in place of a source whose trial has just ended, or None.

        `share` is the fraction of the snapshot that the source has yet to send. A rival would have to send its whole
        snapshot.
        """
        if source not in self._rates:
            return None
        to_beat = FASTER * self._rates[source][0]
        rivals = [peer for peer in peers if peer != source and share * self.rate(peer, now_us) > to_beat]
        return self.first(self.nearest(rivals)) if rivals else None

    def ends_soon(self, source: PeerId, size_bytes: int, rival: PeerId) -> bool:
        """True if the source, at its last rate, sends that much so soon that the rival's trial could save little."""
        return size_bytes * 1_000_000 <= FASTER * self._rates[source][0] * self._first_trial_us(rival)

    def has_won(self, rival: PeerId, source: PeerId, now_us: int, share: float) -> bool:
        """True if a rival would beat the source even if it sent nothing in the rest of its trial.

        The source's present trial counts too: its last one may have been slow only by a fault of this replica's link.
        """
        trial = self._trials[rival]
        to_beat = max(self._rates[source][0], self._trials[source].rate(now_us))
        return share * trial.rate(trial.since_us + trial.length_us) > FASTER * to_beat

    def rate(self, peer: PeerId, now_us: int) -> int:
        """Return a peer's last rate. An untried peer counts as faster than any."""
        rate, at_us = self._rates.get(peer, (NEVER, now_us))
        return rate if now_us - at_us < self._memory_us else NEVER
