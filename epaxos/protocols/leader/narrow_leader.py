"""A follower that catches up gets a leader replaced whose links are narrow, although the load of the others fits them.

Say that A leads on links of 0.25 Mbit/s, and C returns 5 MB behind. B's few writes commit promptly, so `slow_leader.py`
sees nothing wrong, while C's clients wait for minutes. C cannot tell whether only its own link is narrow. So there are
three steps, and each may end the attempt. The padding of each is what the narrow link carries in `PADDED_US`.

1. C sends padding to the other followers. If that delays its pings, another leader would be no faster.
2. C tells A, which sends padding to the followers that keep up. A follower that gets it promptly does nothing.
3. B has got it slowly, and sends padding to the other followers. If its pings stay prompt, also to C, B shuns A.

Only step 2 can delay a commit, so it comes after step 1. Another follower joins B's campaign only if it has got A's
padding slowly too, or lags. So a leader stays if its links to a majority are twice as wide as that to C.
"""

from __future__ import annotations

from typing import Final

from epaxos.command import Batch
from epaxos.ids import ReplicaId
from epaxos.protocols.interface import NEVER, NOTHING, Receive
from epaxos.protocols.leader.leadership import Leadership
from epaxos.protocols.leader.member import FASTER, SLOW_US, Member
from epaxos.protocols.leader.messages import Narrow
from epaxos.protocols.leader.slow_leader import (
    DOUBLINGS_MAX,
    PADDED_US,
    PADDING,
    PATIENCE_US,
    WATCH_US,
    SlowLeader,
    pad,
)

RECENT_US: Final = PATIENCE_US // 2
"""How long padding counts as part of the present attempt. The steps that follow it take less."""


class Attempt:
    """What a follower has measured under one leader. Times are monotonic."""

    def __init__(self, leader: ReplicaId | None) -> None:
        self.leader = leader
        self.commit = 0
        """The commit index in the leader's last message."""
        self.behind_us = NEVER
        """The time since which this replica has lacked entries that the leader has committed, or NEVER."""
        self.received_bytes = 0
        """The size of the batches that the leader has sent since `behind_us`."""
        self.tries = 0
        """How often step 1 has begun since `behind_us`."""
        self.due_us = NEVER
        """The time from which step 1 may begin."""
        self.first_us = self.last_us = -NEVER
        """The times at which the leader's latest padding began to arrive, and last arrived."""
        self.padding_bytes = 0
        """The size of that padding, without its first message."""
        self.lagging: ReplicaId | None = None
        """The follower whose step 1 has led to that padding. None once step 3 has begun."""
        self.watch_us = NEVER
        """The time at which step 1 or 3 succeeds, or NEVER."""
        self.watched: ReplicaId | None = None
        """In step 3, the follower that lags. None in step 1."""
        self.size_bytes = 0
        """The size of this replica's last padding."""


class NarrowLeader:
    """This replica's part in each of the three steps."""

    def __init__(self, state: Member, lead: Leadership, slow_leader: SlowLeader) -> None:
        self.state = state
        self.lead = lead
        self.slow_leader = slow_leader
        self._attempt = Attempt(None)
        self._padded_us: dict[ReplicaId, int] = {}
        """For each other follower, the monotonic time of its last padding."""
        self._asked_us = -NEVER
        """The monotonic time at which this replica last took step 2."""

    def leader_known(self) -> None:
        """Forget the measurements of another leader. They outlast a term, since a full link may break now and then."""
        if self.state.leader != self._attempt.leader:
            self._attempt = Attempt(self.state.leader)

    def on_message(self, event: Receive) -> None:
        """Measure this replica's lag and begin step 1, or join the campaign of another follower."""
        attempt = self._attempt
        if event.peer != attempt.leader:
            if event.peer in self._padded_us and self._joins(event.peer):
                self.slow_leader.shun(attempt.leader)
            return
        commit = getattr(event.message, "commit", None)
        if commit is None:
            return
        now_us = self.state.now.mono_us
        # Judge by the previous message, which has been handled. The end of the log would not do: Paxos allows gaps.
        has_kept_up = attempt.commit <= self.state.commit
        attempt.commit = commit
        if has_kept_up:
            attempt.behind_us = NEVER
        elif attempt.behind_us == NEVER:
            attempt.behind_us = now_us
            attempt.due_us = now_us + PATIENCE_US
            attempt.received_bytes = attempt.tries = 0
        elif isinstance(batch := getattr(event.message, "payload", None), Batch):
            attempt.received_bytes += len(batch.data)
            if now_us >= attempt.due_us:
                attempt.tries += 1
                attempt.due_us = now_us + (PATIENCE_US << min(attempt.tries, DOUBLINGS_MAX))
                self._watch(attempt.received_bytes, attempt.behind_us, None)

    def _joins(self, candidate: ReplicaId) -> bool:
        """True if the candidate has just sent padding, and the leader's link to this replica seems narrow too.

        A follower that catches up sees no slow commits, but the others may need its vote. The lag alone is no reason to
        join, since this replica's own link or disk may cause it. A follower that has merely lost its link to the leader
        sends no padding. It campaigns all the time, and the two would depose one leader after another.
        """
        attempt = self._attempt
        since_us = self.state.now.mono_us - RECENT_US
        is_narrow = attempt.last_us >= max(since_us, attempt.first_us + SLOW_US)
        return self._padded_us[candidate] >= since_us and (is_narrow or attempt.behind_us <= since_us)

    def on_narrow(self, peer: ReplicaId, message: Narrow) -> None:
        """Take step 2. Followers that lag get no padding: their links are full already.

        Two requests in a row get only one padding. Two prompt ones, 2 s apart, would look like one that takes 2 s.
        """
        state = self.state
        if state.now.mono_us < self._asked_us + RECENT_US:
            return
        if state.is_leader:
            self._asked_us = state.now.mono_us
            peers = tuple(each for each, progress in self.lead.progress.items() if progress.next > state.commit)
            pad(state, tuple(each for each in peers if each != peer), message.size_bytes)

    def on_padding(self, peer: ReplicaId) -> None:
        """Note the padding of a follower. Time that of the leader, and begin step 3 if it takes long."""
        attempt = self._attempt
        now_us = self.state.now.mono_us
        if peer != attempt.leader:
            self._padded_us[peer] = now_us
            return
        if now_us < attempt.last_us + SLOW_US:
            attempt.padding_bytes += len(PADDING.data)
        else:
            # The padding is new, or this process has paused. A pause must not pass for a narrow link.
            attempt.first_us = now_us
            attempt.padding_bytes = 0
            recent = [each for each, at_us in self._padded_us.items() if at_us >= now_us - RECENT_US]
            attempt.lagging = max(recent, key=self._padded_us.__getitem__, default=None)
        attempt.last_us = now_us
        if attempt.lagging is not None and now_us >= attempt.first_us + SLOW_US:
            self._watch(attempt.padding_bytes, attempt.first_us, attempt.lagging)
            attempt.lagging = None

    def _watch(self, received_bytes: int, since_us: int, lagging: ReplicaId | None) -> None:
        """Begin step 1 or 3, unless the leader's link is so wide that the padding would exceed its bound."""
        state = self.state
        attempt = self._attempt
        size_bytes = received_bytes * PADDED_US // (state.now.mono_us - since_us)
        if size_bytes <= state.limits.follower_bytes // 2:
            attempt.size_bytes = size_bytes
            attempt.watch_us = state.now.mono_us + WATCH_US
            attempt.watched = lagging
            pad(state, tuple(peer for peer in state.others if peer != attempt.leader), size_bytes)

    def sample(self) -> None:
        """Judge the pings of step 1 or 3. Each pong calls this."""
        state = self.state
        attempt = self._attempt
        if attempt.watch_us == NEVER or attempt.leader is None:
            return
        is_prompt = attempt.watched is None or state.ping_us(attempt.watched) < WATCH_US // 2
        if not is_prompt or not state.is_outpaced(attempt.leader, FASTER * WATCH_US // 2):
            attempt.watch_us = NEVER
        elif state.now.mono_us >= attempt.watch_us:
            attempt.watch_us = NEVER
            if attempt.watched is not None:
                self.slow_leader.shun(attempt.leader)
            elif attempt.behind_us != NEVER:
                state.send((attempt.leader,), Narrow(size_bytes=attempt.size_bytes), NOTHING)

    def digest(self) -> tuple[object, ...]:
        """Return the state for digests."""
        return (vars(self._attempt), self._padded_us, self._asked_us)
