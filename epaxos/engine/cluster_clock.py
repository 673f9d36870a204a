"""The cluster time, as one replica estimates it. Batches carry this time, and keys expire by it.

Replicas' wall clocks differ, and one of them may be a day off. Each replica learns how far every peer's wall clock is
ahead of its own monotonic clock. The cluster time is the monotonic clock plus the median of these offsets, including
the offset of this replica's wall clock. So a single clock that is wrong, or that is set, changes the time of no batch.
Say that a client takes a lock for 30 s at A, and C's clock is a minute ahead. If C's batches carried C's own time, the
next of them would expire the lock, and a second client would get it while the first still counts on it.

A monotonic clock stands still while its machine sleeps, and then all these offsets are wrong. This replica's wall clock
shows that by a jump. The peers' readings are discarded then, and their next pings bring new ones.

`Engine` passes the readings in, and asks for the time in each turn. `Preflight` asks for the skew of each voter.
"""

from collections.abc import Container, Mapping
from types import MappingProxyType
from typing import Final

from epaxos.command import TIME_MAX
from epaxos.engine.epochs.link_meter import LinkMeter
from epaxos.ids import PeerId
from epaxos.protocols.interface import Now

JUMP_US: Final = 1_000_000
"""A change of this size in this replica's own offset, between two turns, counts as a jump of its wall clock."""
NOISE_US: Final = 2_000
"""This replica uses its own wall clock if that is this close to the median.

Its own clock is steadier than the peers' readings.
"""

BEHIND_MAX_MS: Final = 60_000
"""A clock is wrong if it is more than this behind the time of an executed batch, however old that batch is."""
DISPUTE_MS: Final = 60_000
"""Clocks that differ by more than this have not merely drifted apart: one of them is wrong."""


class ClusterClock:
    """The offsets of the replicas' wall clocks from this replica's monotonic clock.

    The offset of a peer stays valid while that peer is down, since both clocks run on. So a crash does not move the
    median.
    """

    def __init__(self, n: int, links: Mapping[PeerId, LinkMeter] = MappingProxyType({})) -> None:
        """`links` has the distance of each measured peer, of which a reading has travelled half."""
        self._n = n
        self._majority = n // 2 + 1
        self._heard: set[PeerId] = set()
        """The peers that have sent a reading since this replica started."""
        self._offsets_us: dict[PeerId, int] = {}
        """The offsets of the other voters."""
        self._received_offsets_us: dict[PeerId, int] = {}
        """The offsets of all peers. A learner's offset counts from its promotion on."""
        self._voters: Container[int] = range(n)
        self._votes = True
        self._own_us: int | None = None
        """This replica's own offset at the last `look`, or None before the first."""
        self._links = links
        self._median_us: int | None = None
        """The offset that `in_cluster` applies, or None if it must be computed again."""
        self._agreed_us: int | None = None
        """The last value of `_median_us` that was computed from the clocks of a majority."""
        self.jumped_us = 0
        """The monotonic time at which this replica's wall clock last jumped, and all readings were forgotten."""

    def enter(self, n: int, others: Container[PeerId], *, votes: bool) -> None:
        """Count the clocks of an epoch's `n` voters: the `others`, and this replica if it `votes`."""
        self._n = n
        self._majority = n // 2 + 1
        self._voters = others
        self._votes = votes
        self._offsets_us = {peer: us for peer, us in self._received_offsets_us.items() if peer in others}
        self._median_us = None

    def on_peer_clock(self, peer: PeerId, offset_us: int, age_us_max: int = 0) -> int:
        """Take a reading of the peer's wall clock (`submission.Clock`). Return how far that clock has jumped ahead.

        A reading that has waited on a stalled link looks like a slow clock. Say that B's clock is right, and its
        reading arrives after 5 s. Taken as it is, it would put B 5 s behind, and could shorten locks by as much. So
        a reading changes the known offset only as far as its time in transit, at most `age_us_max`, cannot explain the
        difference. Until a peer's first reading, the known offset is this replica's own.
        """
        self._heard.add(peer)
        is_first = peer not in self._received_offsets_us
        known_us = self._received_offsets_us.get(peer, offset_us if self._own_us is None else self._own_us)
        self._received_offsets_us[peer] = min(max(known_us, offset_us), offset_us + age_us_max)
        if peer in self._voters:
            self._offsets_us[peer] = self._received_offsets_us[peer]
        self._median_us = None
        return 0 if is_first else self._received_offsets_us[peer] - known_us

    def look(self, now: Now) -> None:
        """Read this replica's own offset, and discard all readings if it has jumped. Each turn begins with this."""
        own_us = now.wall_us - now.mono_us
        if self._own_us is not None and abs(own_us - self._own_us) >= JUMP_US:
            self._offsets_us.clear()
            self._received_offsets_us.clear()
            self._median_us = None
            self.jumped_us = now.mono_us
        self._own_us = own_us

    def in_cluster(self, now: Now, version: int) -> Now:
        """Return `now` with the cluster's time and version, for the protocol.

        EPaxos has all replicas order some batches at one agreed time, so they need this time equal to a few
        milliseconds. Each reading is therefore corrected by half a round trip, the time that it has travelled.
        """
        if self._median_us is None:
            own_us = now.wall_us - now.mono_us
            links = self._links
            theirs_us = [
                us + links[peer].distance_us // 2 if peer in links else us for peer, us in self._offsets_us.items()
            ]
            offsets_us = sorted((own_us, *theirs_us))
            median_us = offsets_us[len(offsets_us) // 2]
            self._median_us = min(max(own_us, median_us - NOISE_US), median_us + NOISE_US)
            if len(offsets_us) >= self._majority:
                self._agreed_us = self._median_us
            elif self._agreed_us is not None:
                # This replica's wall clock has jumped, so it must not set the time alone. The last offset that a
                # majority gave is probably still right, since the monotonic clock seldom jumps.
                self._median_us = self._agreed_us
        return Now(now.mono_us, now.wall_us, now.mono_us + self._median_us, version, now.device_us)

    def time_ms(self, now: Now, newest_ms: int) -> int:
        """Return the time in milliseconds since 1970, or 0 while the clocks of a majority are unknown.

        `newest_ms` is the latest time of a batch that has executed. With an even number of clocks, it decides which of
        the two middle clocks counts. Say that they show 12:00 and 13:00. If the last batch carried 12:00:01, the first
        clock counts: clocks always differ a little, and being a second behind is no reason to prefer a clock that is an
        hour ahead. If the last batch carried 12:59, the first clock is wrong, and the second counts.
        """
        middle = self._middle(now)
        if middle is None:
            return 0
        slower_ms, faster_ms = (now.mono_us + middle[0]) // 1000, (now.mono_us + middle[1]) // 1000
        time_ms = faster_ms if newest_ms - slower_ms > min(faster_ms - newest_ms, BEHIND_MAX_MS) else slower_ms
        return min(max(time_ms, 1), TIME_MAX)  # 0 means unknown, and a batch's header holds at most `TIME_MAX`

    def is_disputed(self, now: Now, newest_ms: int) -> bool:
        """True if the first reading of a missing voter could move `time_ms` far ahead. Timed operations wait then.

        Say that A and B start after a power cut of two hours, and A's clock resumes where it stopped. A and B cannot
        tell that from a brief power cut after which B's clock is two hours ahead, so they use A's time. When C starts,
        it confirms B's clock, and the time jumps two hours ahead. A one-hour lock taken before would end at once.
        """
        if len(self._offsets_us) + self._votes >= self._n:
            return False
        is_one_unheard = sum(peer in self._voters for peer in self._heard) + self._votes < self._n
        return is_one_unheard and self.time_ms_max(now) - self.time_ms(now, newest_ms) > DISPUTE_MS

    def time_ms_max(self, now: Now) -> int:
        """Return the later of the two times that `time_ms` chooses from, or 0 without the clocks of a majority."""
        middle = self._middle(now)
        return 0 if middle is None else min((now.mono_us + middle[1]) // 1000, TIME_MAX)

    def ahead_us(self, now: Now) -> int | None:
        """Return how far the wall clock here is ahead of the median, or None while that is unknown."""
        middle = self._middle(now)
        return None if middle is None else now.wall_us - now.mono_us - middle[0]

    def skew_us(self, peer: PeerId | None, now: Now, newest_ms: int) -> int | None:
        """Return how far a peer's clock (with None, this replica's) is ahead of `time_ms`, if both are known."""
        offset_us = now.wall_us - now.mono_us if peer is None else self._received_offsets_us.get(peer)
        time_ms = self.time_ms(now, newest_ms)
        return None if offset_us is None or not time_ms else now.mono_us + offset_us - 1_000 * time_ms

    def _middle(self, now: Now) -> tuple[int, int] | None:
        """Return the two middle offsets, the lower one first, or None without the clocks of a majority.

        With an odd number of clocks, both are the median.
        """
        theirs_us = self._offsets_us.values()
        offsets_us = sorted((now.wall_us - now.mono_us, *theirs_us) if self._votes else theirs_us)
        # Among fewer clocks than a majority, one wrong clock could decide the time.
        if len(offsets_us) < self._majority:
            return None
        return offsets_us[(len(offsets_us) - 1) // 2], offsets_us[len(offsets_us) // 2]
