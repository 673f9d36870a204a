"""What the shared rules know of a replica: leader, term, commit index and timeouts. A protocol adds its log."""

from __future__ import annotations

import abc

from epaxos.command import NOP, Batch, Payload
from epaxos.ids import EPOCH, InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.interface import (
    NEWEST,
    NOTHING,
    Decide,
    Effect,
    Note,
    Now,
    ProtocolConfig,
    Send,
)
from epaxos.protocols.leader.dedup import Dedup


def index_id(index: int) -> InstanceId:
    """Return the id of a log entry. The log is one sequence whichever replica appends to it, so it is one lane."""
    return InstanceId(EPOCH, index, 0)


class Member(abc.ABC):
    """One replica, and the effects of the current step."""

    def __init__(self, config: ProtocolConfig, quorum: int, dedup: Dedup) -> None:
        self.me = config.me
        self.n = config.n
        self.window = config.window
        self.retry_us = config.retry_us
        self.preferred = config.preferred
        self.quorum = quorum
        """The replicas that commit an entry or confirm a leader. Every election must include one of them."""
        self.others = tuple(p for p in range(config.n) if p != config.me)
        self.dedup = dedup
        self.term = 0
        """A number that grows and has at most one leader: a term, ballot, view or epoch."""
        self.leader: ReplicaId | None = None
        """The leader of this term, if it is known."""
        self.commit = 0
        """Entries up to this index are committed and decided here. It never decreases."""
        self.fresh: list[tuple[int, Batch, bool]] = []
        """(index, batch, True if it takes effect there) of the entries committed in this step."""
        self.rtt_us = [0] * config.n
        self.now = Now(0, 0)
        self.effects: list[Effect] = []

    @property
    @abc.abstractmethod
    def is_leader(self) -> bool:
        """True if this replica leads its term and may append."""

    @property
    @abc.abstractmethod
    def settled(self) -> bool:
        """True if `commit` covers everything that the leader took over from earlier terms."""

    @property
    @abc.abstractmethod
    def last(self) -> int:
        """The highest index in the log."""

    @abc.abstractmethod
    def payload(self, index: int) -> Payload:
        """Return the payload of a committed entry that is not compacted."""

    def decided(self, index: int) -> Payload:
        """Return the decision at a committed index: its entry, or NOP for a batch that was decided before."""
        while self.dedup.upto < index:
            self.dedup.decide(self.payload(self.dedup.upto + 1))
        return NOP if index in self.dedup.refused else self.payload(index)

    def commit_upto(self, index: int) -> None:
        """Commit and decide the entries up to `index`, in order. A lower index than before is ignored.

        This replica's disk need not hold them, since a quorum's disks do and every later leader has them. If a power
        cut takes the copies here, it also takes the apply mark, which is saved behind them, and the entries are sent
        again.
        """
        for each in range(self.commit + 1, index + 1):
            payload, held = self.decided(each), self.payload(each)
            self.effects.append(Decide(id=index_id(each), payload=payload, order=each, after=NOTHING))
            if isinstance(held, Batch):
                self.fresh.append((each, held, payload is held))
        self.commit = max(self.commit, index)

    # -- effects

    def send(self, peers: tuple[ReplicaId, ...], message: Message, after: int = NEWEST) -> None:
        """Send a message to some peers, or to none."""
        if peers:
            self.effects.append(Send(peers=peers, message=message, after=after))

    def note(self, event: str, detail: str = "", *, index: int = 0, batch: Batch | None = None) -> None:
        """Report an event for traces and counters. `index` 0 stands for no entry."""
        self.effects.append(Note(event=event, id=index_id(index) if index else None, detail=detail, batch=batch))

    # -- time

    def round_trip_us(self) -> int:
        """Return the longest measured round trip to a peer, and at least `retry_us`."""
        return max(self.retry_us, *self.rtt_us)

    def heartbeat_us(self) -> int:
        """Return the interval of heartbeats: two in the longest round trip, and one at least in two of the shortest.

        One congested link must not slow the heartbeats to the other followers, whose timeouts know nothing of it.
        """
        nearest_us = max(self.retry_us, min(filter(None, self.rtt_us), default=0))
        return min(self.round_trip_us() // 2 + 1, 2 * nearest_us)

    def election_us(self) -> int:
        """Return how long a leader may be silent: five of the longest round trips.

        Timeouts are drawn between one and two times this, so candidates are spread over five round trips, and one needs
        one to win. Round trips count as at least `retry_us`: pauses of a machine and syncs of a disk do not shrink with
        the network.
        """
        return 10 * (self.round_trip_us() // 2 + 1)
