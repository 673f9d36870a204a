"""What a leader knows of its followers: their progress, and whether a quorum still follows it."""

from __future__ import annotations

import abc

from epaxos.command import Batch
from epaxos.ids import ReplicaId
from epaxos.protocols.leader.flow import Window
from epaxos.protocols.leader.member import Member


class Progress:
    """What the leader knows of one follower."""

    __slots__ = ("match", "next", "probing", "window", "heard_us", "round", "told")

    def __init__(self, next_: int, now_us: int, slack_us: int) -> None:
        self.match = 0
        """The follower's log equals the leader's up to here, on disk."""
        self.next = next_
        """The index of the next entry to send."""
        self.probing = False
        """True after a refusal. Only a question about `next - 1` is sent until the follower agrees."""
        self.window = Window(slack_us)
        self.heard_us = now_us
        self.round = 0
        """The latest round that it answered. It still followed when that round began."""
        self.told = 0
        """The commit index that it was told, as far as its log goes."""

    def is_open(self) -> bool:
        """True if one more entry may be sent."""
        return not self.probing and self.window.is_open()

    def sent(self, index: int, size: int, now_us: int) -> None:
        """Take note that the entry `next` was sent."""
        self.next = index + 1
        self.window.sent(index, size, now_us)

    def acknowledged(self, index: int, now_us: int) -> None:
        """Take note that the follower holds everything up to `index`."""
        self.match = max(self.match, index)
        self.next = max(self.next, index + 1)
        self.window.acknowledged(self.match, now_us)

    def rewind(self, next_: int) -> None:
        """Go back to `next_`, and ask first whether the logs agree there."""
        self.next = next_
        self.probing = True
        self.window.restart()

    def state(self) -> tuple[object, ...]:
        """Return the state for digests."""
        fields = (self.match, self.next, self.probing, self.heard_us, self.round, self.told)
        return (*fields, self.window.state())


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
