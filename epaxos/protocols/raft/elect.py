"""Elections: when to hold one, which replica may win it, and how a returning replica is kept from disturbing the
others.

Dissertation 3.4 (leader election), 3.6.1 (complete logs), 9.6 (PreVote), 6.2 and 6.4 (CheckQuorum and leader
stickiness), 3.10 (transfer). Term and vote are saved before any message that rests on them leaves: `Send` waits for
them by default, and this replica's own vote counts once it is on disk.
"""

from __future__ import annotations

from typing import Final

from epaxos.ids import ReplicaId
from epaxos.protocols.interface import SetTimer
from epaxos.protocols.leader.messages import TimeoutNow
from epaxos.protocols.raft.messages import AppendEntries, RequestVote, Vote
from epaxos.protocols.raft.state import Role, State

ELECTION: Final = "election"
DOUBLINGS_MAX: Final = 3
"""The most doublings of the election timeout after failed elections. Small: on links longer than any that was measured,
no candidate waits long enough to win. Large: after a long partition elections are slow."""


class Elect:
    """The part that every replica plays in elections."""

    def __init__(self, state: State) -> None:
        self.state = state
        self.held = 0
        """Elections that began here, without those that PreVote stopped."""
        self._since_us = 0
        """When the election timeout began to run."""
        self._timeout_us = 0
        self._heard_us: int | None = None
        """When the leader of this term was last heard, or None if it is not known to be alive."""
        self._failures = 0
        self._votes: set[ReplicaId] = set()
        """The replicas that granted a vote in the current campaign. A set, since links duplicate."""
        self._vote_mark = 0
        self._asked_us = 0

    # -- when

    def start(self) -> None:
        """Begin the first election timeout. A replica that is a majority by itself leads at once."""
        if self.state.quorum == 1:
            self._campaign(pre=False)
        else:
            self._rest()

    def _rest(self) -> None:
        """Start a new election timeout now."""
        base_us = self.state.election_us() << min(self._failures, DOUBLINGS_MAX)
        self._since_us = self.state.now.mono_us
        self._timeout_us = base_us + self.state.rng.randrange(0, base_us)
        self._set_timer()

    def _set_timer(self) -> None:
        self.state.effects.append(SetTimer(timer=ELECTION, at_us=self._since_us + self._timeout_us))

    def heard(self) -> None:
        """Take note that the leader is alive. The timer stays: it checks this time when it fires."""
        self._since_us = self._heard_us = self.state.now.mono_us
        self._failures = 0

    def due(self) -> None:
        """Begin an election if the leader was not heard since the timer was set."""
        if self.state.role is Role.LEADER or self.state.quorum == 1:
            return
        if self.state.now.mono_us < self._since_us + self._timeout_us:
            self._set_timer()
            return
        if self.state.role is not Role.FOLLOWER:
            self._failures += 1
        self._campaign(pre=True)

    def peer_down(self, peer: ReplicaId) -> None:
        """End the timeout soon if the link to the leader broke. It may be dead, but that alone does not make others
        vote."""
        state = self.state
        if peer == state.leader and state.role is Role.FOLLOWER:
            self._heard_us = None
            self._hurry(state.rng.randrange(0, state.round_trip_us()))

    def peer_up(self) -> None:
        """End the timeout soon if earlier elections failed: the link may have been what was missing."""
        if self.state.leader is None and self._failures:
            self._failures = 0
            base_us = self.state.election_us()
            self._hurry(base_us + self.state.rng.randrange(0, base_us))

    def _hurry(self, us: int) -> None:
        """Let the timeout end after `us` at the latest."""
        left_us = self._since_us + self._timeout_us - self.state.now.mono_us
        if us < left_us:
            self._timeout_us -= left_us - us
            self._set_timer()

    def _leader_lives(self) -> bool:
        """True if a leader was heard within an election timeout. Such a leader is not voted out (stickiness)."""
        state = self.state
        if state.role is Role.LEADER:
            return True
        return self._heard_us is not None and state.now.mono_us < self._heard_us + state.election_us()

    # -- terms

    def follow(self, term: int, leader: ReplicaId | None = None) -> None:
        """Be a follower in `term`, which is this one or a later one."""
        state = self.state
        deposed = state.role is Role.LEADER
        if term > state.term:
            state.term, state.vote = term, None
            state.save_term()
            self._heard_us = None
        if leader is not None and leader != state.leader:
            state.note("term", f"{term}, led by {leader}")
        state.role, state.leader = Role.FOLLOWER, leader
        if deposed:
            self._heard_us = None
            state.note("deposed", f"term {term}")
            self._rest()

    # -- the candidate

    def _campaign(self, *, pre: bool, transfer: bool = False) -> None:
        """Ask for votes. With `pre` only ask whether others would vote, and leave term and vote as they are."""
        state = self.state
        state.leader = None
        self._heard_us = None
        if pre:
            state.role = Role.PRECANDIDATE
            term = state.term + 1
            self._votes = {state.me}
        else:
            state.role = Role.CANDIDATE
            term = state.term = state.term + 1
            state.vote = state.me
            self._votes = set()
            self._vote_mark = state.save_term()
            self.held += 1
            state.note("election", f"term {term}")
        self._asked_us = state.now.mono_us
        last, last_term = state.log.last, state.log.last_term
        ask = RequestVote(term=term, last_index=last, last_term=last_term, pre=pre, transfer=transfer)
        state.send(state.others, ask)
        self._rest()

    def on_timeout_now(self, peer: ReplicaId, message: TimeoutNow) -> None:
        """Begin an election at once, as the leader asked. PreVote and stickiness do not apply."""
        if message.term == self.state.term and peer == self.state.leader:
            self._campaign(pre=False, transfer=True)

    def own_vote_durable(self) -> bool:
        """Count this replica's own vote, which is on disk now. Return whether it wins the election."""
        if self.state.role is not Role.CANDIDATE or self._vote_mark > self.state.durable:
            return False
        return self._count(self.state.me)

    def on_vote(self, peer: ReplicaId, message: Vote) -> bool:
        """Count an answer. Return whether it wins the election."""
        state = self.state
        if peer not in state.measured and state.role in (Role.PRECANDIDATE, Role.CANDIDATE):
            # The link may never have been measured. The time of an answer, syncs included, is the best estimate.
            state.rtt_us[peer] = max(state.rtt_us[peer], state.now.mono_us - self._asked_us)
        if not message.granted:
            if message.term > state.term:
                self.follow(message.term)
        elif message.pre:
            if state.role is Role.PRECANDIDATE and message.term == state.term + 1:
                self._votes.add(peer)
                if len(self._votes) >= state.quorum:
                    self._campaign(pre=False)
        elif state.role is Role.CANDIDATE and message.term == state.term:
            return self._count(peer)
        return False

    def _count(self, voter: ReplicaId) -> bool:
        self._votes.add(voter)
        return len(self._votes) >= self.state.quorum

    # -- the voter

    def on_request_vote(self, peer: ReplicaId, message: RequestVote) -> None:
        """Vote once in a term, for a candidate whose log has everything that may be committed (3.6.1)."""
        state = self.state
        if message.term > state.term and not message.transfer and self._leader_lives():
            return
        log = state.log
        up_to_date = (message.last_term, message.last_index) >= (log.last_term, log.last)
        if message.pre:
            granted = message.term > state.term and up_to_date
        else:
            if message.term > state.term:
                self.follow(message.term)
            granted = message.term == state.term and state.vote in (None, peer) and up_to_date
            if granted and state.vote is None:
                state.vote = peer
                state.save_term()
                self._rest()
        term = message.term if granted else state.term
        state.send((peer,), Vote(term=term, granted=granted, pre=message.pre))

    # -- the leader, seen from a replica of its own

    def on_leader(self, peer: ReplicaId, message: AppendEntries) -> bool:
        """Follow the leader of `message.term`. Return False if that term is over."""
        state = self.state
        if message.term < state.term:
            return False
        if message.term == state.term and state.role is Role.LEADER:
            raise AssertionError(f"two leaders of term {state.term}: {state.me} and {peer}")
        self.follow(message.term, peer)
        self.heard()
        return True

    def digest(self) -> tuple[object, ...]:
        """Return the state for digests."""
        times = (self._since_us, self._timeout_us, self._heard_us, self._asked_us)
        return (times, self._failures, sorted(self._votes), self._vote_mark)
