"""What a leader knows of its followers: their progress, and whether a quorum still follows it."""

from __future__ import annotations

import abc
from collections import deque
from typing import Final

from epaxos.command import Batch
from epaxos.ids import ReplicaId
from epaxos.protocols.leader.member import Member

FLIGHT_MAX: Final = 256
"""The most entries in flight to one follower. Small: long links stand idle. Large: more is repeated after a loss."""
FLIGHT_BYTES_MAX: Final = 16 << 20
"""The same in bytes. One entry may always be in flight."""


class Progress:
    """What the leader knows of one follower."""

    __slots__ = ("match", "next", "probing", "flight", "flight_bytes", "heard_us", "round", "told")

    def __init__(self, next_: int, now_us: int) -> None:
        self.match = 0
        """The follower's log equals the leader's up to here, on disk."""
        self.next = next_
        """The index of the next entry to send."""
        self.probing = False
        """True after a refusal. Only a question about `next - 1` is sent until the follower agrees."""
        self.flight: deque[tuple[int, int]] = deque()
        """(index, bytes) of the entries that were sent and not answered."""
        self.flight_bytes = 0
        self.heard_us = now_us
        self.round = 0
        """The latest round that it answered. It still followed when that round began."""
        self.told = 0
        """The commit index that it was told, as far as its log goes."""

    def is_open(self) -> bool:
        """True if one more entry may be sent."""
        return not self.probing and len(self.flight) < FLIGHT_MAX and self.flight_bytes < FLIGHT_BYTES_MAX

    def sent(self, index: int, size: int) -> None:
        """Take note that the entry `next` was sent."""
        self.next = index + 1
        self.flight.append((index, size))
        self.flight_bytes += size

    def acknowledged(self, index: int) -> None:
        """Take note that the follower holds everything up to `index`."""
        self.match = max(self.match, index)
        self.next = max(self.next, index + 1)
        while self.flight and self.flight[0][0] <= self.match:
            self.flight_bytes -= self.flight.popleft()[1]

    def rewind(self, next_: int) -> None:
        """Go back to `next_`, and ask first whether the logs agree there."""
        self.next = next_
        self.probing = True
        self.flight.clear()
        self.flight_bytes = 0

    def state(self) -> tuple[object, ...]:
        """Return the state for digests."""
        fields = (self.match, self.next, self.probing, self.heard_us, self.round, self.told)
        return (*fields, list(self.flight))


class Leadership(abc.ABC):
    """The leader's role. A protocol adds replication, and records each answer in `progress`."""

    def __init__(self, state: Member) -> None:
        self.state = state
        self.progress: dict[ReplicaId, Progress] = {}
        self.round = 0
        """The rounds of this term. Each message names the latest, and an answer confirms that it had begun."""
        self.accepting = True
        """False while leadership is being handed over."""

    @abc.abstractmethod
    def append(self, batch: Batch) -> None:
        """Give a batch the next index and replicate it."""

    @abc.abstractmethod
    def beat(self) -> None:
        """Send all followers a heartbeat that names `round`."""

    def open_round(self) -> int:
        """Begin a round. A follower that answers it still followed at this moment."""
        self.round += 1
        self.beat()
        return self.round

    def confirmed(self) -> int:
        """Return the latest round that a quorum has answered, the leader included."""
        return sorted((self.round, *(p.round for p in self.progress.values())), reverse=True)[self.state.quorum - 1]

    def is_cut_off(self) -> bool:
        """True if no quorum was heard for an election timeout (CheckQuorum). The others may have elected a new
        leader."""
        heard = (p.heard_us for p in self.progress.values())
        latest = sorted((self.state.now.mono_us, *heard), reverse=True)[self.state.quorum - 1]
        return latest + self.state.election_us() <= self.state.now.mono_us
