"""Leadership transfer to the preferred replica (Ongaro's dissertation, 3.10). `LeaderProtocol` runs it at the leader.

The election that follows deposes the leader whether it succeeds or not. And a leader may serve with fewer replicas than
an election needs (Flexible Paxos). So it hands over only once an election quorum has shown that it works.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from epaxos.ids import ReplicaId
from epaxos.protocols.interface import NOTHING
from epaxos.protocols.leader.leadership import Leadership
from epaxos.protocols.leader.member import Member
from epaxos.protocols.leader.messages import TimeoutNow

PATIENCE: Final = 10
"""The number of election timeouts between two attempts.

Small: a preferred replica that cannot lead costs an election each time. Large: the leader stays far from its clients
for longer.
"""
NEAR_TICKS: Final = 4
"""The preferred replica is nearly caught up if it has what the log held this many heartbeat intervals ago. That is up
to two of the longest round trips, more than an answer takes on a link that keeps up. Proposals wait until it has the
rest, which takes no longer than that."""


class Transfer:
    """The hand-over of leadership by the leader."""

    def __init__(self, state: Member, lead: Leadership) -> None:
        self.state = state
        self.lead = lead
        self.target: ReplicaId | None = None
        """The replica that is to take over, or None if no transfer is in progress."""
        self._until_us = 0
        """The monotonic time at which the transfer in progress is given up."""
        self._next_us = 0
        """The monotonic time before which no transfer begins."""
        self._ends: deque[int] = deque(maxlen=NEAR_TICKS)
        """The end of the log at the latest ticks, the oldest first."""

    def begin(self) -> None:
        """Begin a term. The first attempt comes after an election timeout."""
        self.target = None
        self._ends.clear()
        self._next_us = self.state.now.mono_us + self.state.election_us()

    def tick(self) -> None:
        """Begin a transfer when an election quorum with the preferred replica is nearly caught up.

        Give the transfer up if that replica does not take over within an election timeout.
        """
        state, now_us, preferred = self.state, self.state.now.mono_us, self.state.preferred
        self._ends.append(state.log.last)
        if self.target is not None:
            if now_us >= self._until_us:
                state.note("transfer_failed", f"to {self.target}")
                self.target, self.lead.accepting = None, True
                self._next_us = now_us + PATIENCE * state.election_us()
        elif preferred is not None and now_us >= self._next_us and self._can_elect(preferred, self._ends[0]):
            self.start(preferred)

    def _can_elect(self, target: ReplicaId, index: int) -> bool:
        """True if an election quorum that includes `target` answers, and has the log up to `index`."""
        state = self.state
        since_us = state.now.mono_us - state.election_us() // 2
        ready = [
            peer for peer, each in self.lead.progress.items() if each.received_us > since_us and each.match >= index
        ]
        return target in ready and 1 + len(ready) >= state.election_quorum

    def start(self, target: ReplicaId) -> None:
        """Take no more proposals, so that `target` can catch up. They wait where they are; see `forward`."""
        self.state.note("transfer", f"to {target}")
        self.target, self.lead.accepting = target, False
        self._until_us = self.state.now.mono_us + self.state.election_us()
        self.check()

    def check(self) -> None:
        """Send TimeoutNow to the target once an election quorum has the whole log.

        The message is repeated with every answer of a follower, since it may be lost.
        """
        if self.target is not None and self._can_elect(self.target, self.state.log.last):
            # reveals only the term, which was on disk before the election
            self.state.send((self.target,), TimeoutNow(term=self.state.term), NOTHING)

    def digest(self) -> tuple[object, ...]:
        """Return the state for digests."""
        return (self.target, self._until_us, self._next_us, list(self._ends))
