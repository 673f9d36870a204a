"""The simulated network: when a message arrives, if at all.

It knows neither replicas nor time. It is asked when a message that is sent now will arrive, and which links are up.
Delays are one-way and may differ by direction. Unless the seed reorders, a link keeps messages in order, except after
a message of a type that is late there. A link of limited bandwidth sends one message at a time; the others queue.
"""

from collections import Counter
from dataclasses import dataclass
from random import Random
from typing import Final

from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.testing.sim.faults import REORDERING, Swarm
from epaxos.testing.sim.random_streams import chance

THROTTLE: Final = 10
"""How many times slower a throttled link sends."""
_CALM_JITTER: Final = 0.1
_HEADER_BYTES: Final = 32
_SECOND_US: Final = 1_000_000


def size_bytes(message: Message) -> int:
    """Estimate the size of a message on the wire. Encoding every message would slow the seeds."""
    return _HEADER_BYTES + len(getattr(getattr(message, "payload", message), "data", b""))


@dataclass(slots=True)
class _Link:
    """One direction between two replicas."""

    delay_us: int
    drift: float
    """The share by which the delay has grown when the faults end."""
    cuts: int = 0
    """The number of cuts. Nothing gets through while there is one."""
    clogged_until: int = 0
    last_us: int = 0
    """When the last message so far arrives."""
    idle_us: int = 0
    """When its queue will be empty."""
    throttled_until: int = 0


class Network:
    """The links between `n` replicas. `swarm` defines their faults, until `heal`."""

    def __init__(self, n: int, swarm: Swarm, rng: Random) -> None:
        self.bytes_per_s = swarm.bytes_per_s
        """The rate of each link, or 0 if it is unlimited."""
        self.sent_bytes: Counter[tuple[ReplicaId, ReplicaId]] = Counter()
        """The bytes that each link of a limited rate has taken."""
        self._swarm = swarm
        self._rng = rng
        self._reorders = REORDERING in swarm.kinds
        self._jitter = swarm.jitter
        self._loss = swarm.loss
        self._targeted_loss = swarm.targeted_loss
        self._duplication = swarm.duplication
        self._late_us = swarm.late_us
        self._queue_bytes = swarm.queue_bytes
        drift = swarm.drift or ((0.0,) * n,) * n
        self._links = [[_Link(swarm.delay_us[a][b], drift[a][b]) for b in range(n)] for a in range(n)]

    # ------------------------------------------------------------------------------------------------- messages

    def arrivals(self, source: ReplicaId, target: ReplicaId, now_us: int, kind: str, size: int) -> tuple[int, ...]:
        """Return when a message of that type, sent now, arrives: once, twice or never.

        `size` is in bytes, or 0 if the bandwidth is unlimited."""
        link = self._links[source][target]
        if link.cuts or chance(self._rng, self._loss):
            return ()
        if self._targeted_loss and chance(self._rng, self._targeted_loss.get((kind, source, target), 0.0)):
            return ()
        delay_us = link.delay_us
        if link.drift:
            delay_us += int(delay_us * link.drift * now_us / self._swarm.fault_us)
        if size:
            rate = self.bytes_per_s
            if 0 < self._queue_bytes < self.queued_bytes(source, target, now_us):
                return ()
            self.sent_bytes[source, target] += size
            now_us, takes_us = max(now_us, link.idle_us), size * _SECOND_US // rate
            throttled_us = max(0, min(link.throttled_until - now_us, THROTTLE * takes_us))
            now_us = link.idle_us = now_us + takes_us + throttled_us - throttled_us // THROTTLE
        at = now_us + self._jittered(delay_us)
        if at < link.clogged_until:
            at = link.clogged_until
        if not self._reorders:
            if at < link.last_us:
                at = link.last_us
            link.last_us = at
        if self._late_us:
            at += self._late_us.get((kind, source, target), 0)
        if self._duplication and chance(self._rng, self._duplication):
            return (at, at + self._jittered(link.delay_us))
        return (at,)

    def _jittered(self, delay_us: int) -> int:
        # A few messages are much later than the rest. They cause reordering and timeouts.
        draw = self._rng.random()
        return delay_us + int(delay_us * self._jitter * draw * draw * (8 if draw > 0.97 else 1))

    def queued_us(self, source: ReplicaId, target: ReplicaId, now_us: int) -> int:
        """Return how long a message that is sent now waits for earlier ones."""
        return max(0, self._links[source][target].idle_us - now_us)

    def queued_bytes(self, source: ReplicaId, target: ReplicaId, now_us: int) -> int:
        """Return the bytes that a link has yet to send."""
        return self.queued_us(source, target, now_us) * self.bytes_per_s // _SECOND_US

    def rtt_us(self, a: ReplicaId, b: ReplicaId) -> int:
        """Return the round trip between two replicas, without queueing."""
        return self._links[a][b].delay_us + self._links[b][a].delay_us

    # --------------------------------------------------------------------------------------------------- faults

    def cut(self, source: ReplicaId, target: ReplicaId) -> None:
        """Let nothing through in this direction until `uncut` was called as often as `cut`."""
        self._links[source][target].cuts += 1

    def uncut(self, source: ReplicaId, target: ReplicaId) -> None:
        """Undo one `cut`."""
        link = self._links[source][target]
        link.cuts = max(0, link.cuts - 1)

    def is_cut(self, source: ReplicaId, target: ReplicaId) -> bool:
        """True if nothing gets through in this direction."""
        return self._links[source][target].cuts > 0

    def clog(self, source: ReplicaId, target: ReplicaId, until_us: int) -> None:
        """Hold back everything sent in this direction until that time."""
        link = self._links[source][target]
        link.clogged_until = max(link.clogged_until, until_us)

    def throttle(self, source: ReplicaId, target: ReplicaId, until_us: int) -> None:
        """Let this direction send `THROTTLE` times slower until that time."""
        self._links[source][target].throttled_until = until_us

    def heal(self) -> None:
        """Stop all faults. Nothing is lost or duplicated any more, and delays are bounded: short, or as before without
        jitter. The bandwidth stays, and so do the messages in the queues."""
        self._loss = self._duplication = 0.0
        self._targeted_loss = {}
        self._late_us = {}
        self._queue_bytes = 0
        self._jitter = min(self._jitter, _CALM_JITTER)
        for links in self._links:
            links[:] = [_Link(min(link.delay_us, self._swarm.calm_us), 0.0, idle_us=link.idle_us) for link in links]
