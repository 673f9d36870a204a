"""Measures the link to one peer by its pings. All parts of a replica, and the protocols, read the results from here.

    round trip = distance + time in queues

The *distance* is the round trip of a ping that meets no queue. A ping has met a *queue* if it took longer than others
by more than the link's *noise*. That wait is a *backlog* if it was behind this replica's own bytes, because the replica
puts more on the link than the link carries. The difference matters to timers (R13): a far peer answers if it gets
enough time, while a backlog may grow for as long as the load lasts.

A link is *lossy* if it loses segments although it has room. The link layer then sends copies
(`node/peers/duplicates.py`).

`Engine` passes in each `Pong`, and `Peers` keeps one meter for each peer.
"""

from collections import deque
from typing import Final

from epaxos.engine.submission import DEFAULT_LIMITS, Pong
from epaxos.ids import ReplicaId
from epaxos.internal_limits import InternalLimits
from epaxos.protocols.interface import NEVER, Rtt

RECENT_PINGS: Final = 8
"""The number of latest pings that describe the link as it is now.

One stall does not change the shortest of their round trips, while a new route changes it within seconds.
"""
KEPT_PINGS: Final = 64
"""The number of pings from which the jitter is estimated, and of pings without a backlog that are remembered.

With fewer pings, a queue in deep buffers would soon pass for distance. With all pings, a route that has become longer
and has jitter would pass for a backlog for ever.
"""
FILLED_PINGS: Final = 3_000
"""A link that was full soon after its copies began gets none for this many pings, which is half an hour.

A router that drops all above a rate gives no warning, and TCP then stays slow for seconds. So each trial is costly.
"""


class LinkMeter:
    """The measurements of one link, in microseconds. They are 0 before the first ping, and outlast a broken link."""

    def __init__(self, limits: InternalLimits) -> None:
        self._limits = limits
        self._rtts_us = deque[int](maxlen=KEPT_PINGS)
        """The last round trips, including earlier connections: the only ping of a new connection may have stalled."""
        self._unqueued_us = deque[int](maxlen=KEPT_PINGS)
        """The last round trips of the present connection that may have had no backlog."""
        self._pings = 0
        """The number of pings that the present connection has answered."""
        self.rtt_us = 0
        """The last round trip."""
        self.backlog_us = 0
        """The backlog of the last ping."""
        self.least_us = 0
        """The shortest recent round trip. Under a lasting overload even that one has a backlog."""
        self.longest_us = 0
        """The longest recent round trip of the present connection."""
        self.distance_us = 0
        self.noise_us = 0
        self.best_us = NEVER
        """The shortest round trip on the present connection, or NEVER. Unlike the distance, it does not rise while busy
        processors delay every ping, so it tells whether the peer is near."""
        self.is_new_best = False
        """True if the last ping has lowered `best_us`."""
        self._lost = deque([0], maxlen=KEPT_PINGS)
        """`Pong.lost` at the last pings of the present connection."""
        self._full_pings = 0
        """The number of further pings for which the link counts as full."""
        self._lossy_pings = 0
        """The number of pings in a row at which the link was lossy."""
        self.is_lossy = False

    def on_pong(self, pong: Pong) -> None:
        """Take the answer to a ping."""
        self._add(pong.rtt_us)
        self._set_backlog(self._backlog_us(pong))
        self._judge_losses(pong)

    def on_rtt(self, rtt: Rtt) -> None:
        """Take a round trip whose backlog the driver knows, as in a scenario."""
        self._add(rtt.rtt_us)
        self._set_backlog(rtt.backlog_us)

    def on_link_down(self) -> None:
        """Forget the connection. The next one begins without a queue, and may take another route."""
        self._pings = 0
        self._unqueued_us.clear()
        self.best_us = NEVER
        self._lost = deque([0], maxlen=KEPT_PINGS)
        self._lossy_pings = 0
        self.is_lossy = False

    def reading(self, peer: ReplicaId) -> Rtt:
        """Return the event that tells a protocol of the link.

        `is_queued` compares the recent pings with each other. Under load, the distance follows a slightly longer route
        only after minutes, and recoveries must not wait for that route as if it were a queue.
        """
        return Rtt(
            peer=peer,
            rtt_us=self.rtt_us,
            backlog_us=self.backlog_us,
            distance_us=self.distance_us,
            least_us=self.least_us,
            noise_us=self.noise_us,
            is_queued=self._has_met_queue(self.longest_us, self.least_us),
        )

    def _has_met_queue(self, rtt_us: int, usual_us: int) -> bool:
        return rtt_us > usual_us + self.noise_us

    def _add(self, rtt_us: int) -> None:
        """Record a round trip, and estimate the noise.

        Recoveries and resent batches wait while a link has a queue, so jitter must not be mistaken for one. Jitter is
        estimated from the spread of the fastest quarter of the pings. On a noisy link even those pings differ, while
        they are equal on a link whose queue is empty now and then. Their spread is only a small part of the whole
        jitter, so it is scaled up. It also has a bound, or a lasting queue would come to count as jitter.
        """
        self._pings += 1
        self._rtts_us.append(rtt_us)
        recent_us = list(self._rtts_us)[-RECENT_PINGS:]
        self.rtt_us = rtt_us
        self.least_us = min(recent_us)
        self.longest_us = max(recent_us[-self._pings :])
        self.is_new_best = rtt_us < self.best_us
        if self.is_new_best:
            self.best_us = rtt_us
        sorted_us = sorted(self._rtts_us)
        jitter_us = 6 * (sorted_us[len(sorted_us) // 4] - sorted_us[0])
        self.noise_us = self._limits.noise_us + min(jitter_us, 8 * self._limits.noise_us)

    def _set_backlog(self, backlog_us: int) -> None:
        self.backlog_us = backlog_us
        self.distance_us = min(self.least_us, self.rtt_us - backlog_us)

    def _judge_losses(self, pong: Pong) -> None:
        """Decide whether the link is lossy, by the last `KEPT_PINGS` pings.

        A full link loses segments too, and copies would take a part of it. It shows in a queue, or, if a router drops
        at once, in bytes that TCP holds back. Between near replicas copies would only cost CPU time, since a repair is
        quick there.
        """
        self._lost.append(pong.lost)
        is_held_back = pong.queue_bytes + pong.unsent_bytes > self._limits.idle_bytes
        self._full_pings = max(0, self._full_pings - 1)
        if is_held_back or self._has_met_queue(pong.segment_rtt_us, self.distance_us):
            is_by_copies = 0 < self._lossy_pings <= 2 * RECENT_PINGS
            self._full_pings = max(self._full_pings, FILLED_PINGS if is_by_copies else KEPT_PINGS)
        is_far = self.distance_us >= DEFAULT_LIMITS.near_us
        self.is_lossy = pong.lost > self._lost[0] and is_far and not self._full_pings
        self._lossy_pings = self._lossy_pings + 1 if self.is_lossy else 0

    def _backlog_us(self, pong: Pong) -> int:
        """Return how long a ping has waited behind this replica's own bytes.

        The outbox fills only once the buffers of the kernel and the routers are full, and those may hold many seconds.
        Until then an overload shows in longer round trips, while the link has more to carry than pings.
        """
        if pong.rtt_us <= min(self._unqueued_us, default=NEVER):
            self._unqueued_us.append(pong.rtt_us)
            return 0
        if pong.queue_bytes <= self._limits.stuck_bytes:
            is_idle = pong.sent_bytes < self._limits.idle_bytes
            self._learn_route(is_idle=is_idle)
            if is_idle:
                return 0
        route_us = min(self._unqueued_us)
        return pong.rtt_us - route_us if self._has_met_queue(pong.rtt_us, route_us) else 0

    def _learn_route(self, *, is_idle: bool) -> None:
        """Remember a round trip that is longer than the route, unless it may have met a queue that stands still.

        Round trips are *steady* if the recent ones differ by at most a quarter. They are so on a longer route, but also
        behind a queue that gets as many bytes as it loses. A route changes at once, whereas a queue builds up. So under
        load, steady round trips are believed at once only after a jump. Otherwise few of them are remembered, and they
        become the distance after some 500 pings.
        """
        unqueued_us = self._unqueued_us
        if 4 * self.longest_us <= 5 * self.least_us:
            before_us = self._rtts_us[max(0, len(self._rtts_us) - RECENT_PINGS - 2)]  # one ping may span the change
            if is_idle or self.least_us > 2 * before_us:
                unqueued_us.clear()
            elif self._pings % RECENT_PINGS:
                return
        unqueued_us.append(self.rtt_us)
