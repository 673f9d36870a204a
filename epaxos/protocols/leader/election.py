"""The election timer: randomised timeouts with back-off, and no election while the leader is heard.

`LeaderProtocol` passes timers and link events to it. Each protocol's `elect.py` subclasses `Election` with the rules by
which a leader is chosen. Safety rests on those rules, never on a timeout.

An *epoch* is a period with one set of voters, and begins at term 0 without a leader. A change of epoch names the voter
that campaigns *first*. A replica is *invited* if the leader asks it to take over (`TimeoutNow`).
"""

import abc
from typing import Final

from epaxos.ids import ReplicaId
from epaxos.protocols.interface import Rtt, SetTimer, Timer
from epaxos.protocols.leader.member import Member, Role
from epaxos.protocols.leader.messages import TimeoutNow

ELECTION: Final = "election"
DOUBLINGS_MAX: Final = 3
"""The most doublings of the election timeout after failed elections. If it is too small, no candidate waits long enough
to win on links that are slower than any measured one. If it is too large, elections are slow after a long partition."""


class Election(abc.ABC):
    """Decides when one replica campaigns. A protocol's subclass adds how a leader is chosen."""

    def __init__(self, state: Member) -> None:
        self.state = state
        self.held = 0
        """The number of terms that this replica began as a candidate, for the status."""
        self._since_us = 0
        """The monotonic time at which the election timeout began to run."""
        self._timeout_us = 0
        """The length of the current timeout, which is drawn at random."""
        self._contact_us: int | None = None
        """The monotonic time at which this term's leader was last heard, or None if it is not known to be alive."""
        self._failures = 0
        """The number of failed campaigns in a row. Each doubles the timeout, up to `DOUBLINGS_MAX` times."""

    @abc.abstractmethod
    def campaign(self, *, is_invited: bool) -> None:
        """Begin an election. With `is_invited`, the leader has asked this replica to take over although it is alive."""

    @abc.abstractmethod
    def wins(self) -> bool:
        """Return whether this replica begins to lead now. `LeaderProtocol` calls it after each `Durable` event."""

    @abc.abstractmethod
    def ask(self, peers: tuple[ReplicaId, ...]) -> None:
        """Send these peers the requests of the current campaign, if there is one."""

    # -- when

    def start(self) -> None:
        """Begin the first election timeout. A replica that is a majority by itself leads at once.

        After a change of the voters, one designated voter (`is_first`) campaigns at once. Otherwise each such change
        would stop all clients for a timeout.
        """
        if self.state.quorum == 1:
            self.campaign(is_invited=True)
        elif self.state.is_first and not self.state.term:
            # Campaign as if not invited, since the others may have elected a leader by now.
            self.campaign(is_invited=False)
        else:
            self._rest()

    def _rest(self) -> None:
        """Start a new election timeout now. It is random, so that two candidates seldom split the votes."""
        base_us = self._base_us()
        self._since_us = self.state.now.mono_us
        self._timeout_us = base_us + self.state.rng.randrange(0, base_us)
        self._set_timer()

    def _base_us(self) -> int:
        """Return the shortest timeout that would be drawn now. The longest is twice that."""
        return self.state.election_us() << min(self._failures, DOUBLINGS_MAX)

    def on_rtt(self, rtt: Rtt) -> None:
        """Record a round trip."""
        self.state.on_rtt(rtt)
        self._fit_timeout()

    def _fit_timeout(self) -> None:
        """Shorten a timeout that was drawn from much longer round trips than the present ones.

        Say that B stalls for 10 s, and so answers a ping of A that late. A draws a timeout of 50 to 100 s. The next
        ping takes only milliseconds. If there is no leader and A kept that timeout, its clients would wait for all of
        it.
        """
        base_us = self._base_us()
        # The factor of 4 keeps mere jitter from cutting a timeout short.
        if self._timeout_us >= 4 * base_us:
            self._timeout_us = base_us + self._timeout_us % base_us
            self._set_timer()

    def _set_timer(self) -> None:
        self.state.effects.append(SetTimer(timer=ELECTION, at_us=self._since_us + self._timeout_us))

    def on_leader_contact(self) -> None:
        """Record that the leader is alive. The timer is not set again: `due` checks this time when it fires."""
        self._since_us = self._contact_us = self.state.now.mono_us
        self._failures = 0

    def on_sending(self, peer: ReplicaId) -> None:  # noqa: B027
        """Record that a large message of `peer` is arriving at this candidate. A subclass may wait longer for it."""

    def wake(self, timer: Timer) -> None:
        """Handle a timer of the election."""
        self.due()

    def due(self) -> None:
        """Begin an election if the leader was not heard since the timer was set."""
        if self.state.role is Role.LEADER or self.state.quorum == 1:
            return
        if self.state.has_first and not self.state.term and self._timeout_us < self.state.election_us():
            # The timeout was drawn before the round trips were known, and is too short, so draw it again. The voters
            # have just changed, and the one that campaigns first may be about to win. A second candidate would only
            # delay it.
            self._timeout_us = self.state.election_us() + self.state.rng.randrange(0, self.state.election_us())
        if self.state.now.mono_us < self._since_us + self._timeout_us:
            self._set_timer()
            return
        if self.state.role is not Role.FOLLOWER:
            self._failures += 1
        self.campaign(is_invited=False)

    def peer_down(self, peer: ReplicaId) -> None:
        """End the timeout soon if the link to the leader broke.

        If the leader has died, clients need not wait for a whole timeout. If only this link has broken, the campaign
        does no harm: the others still hear the leader, and ignore it. All followers see a death at about the same time,
        so each waits for a random part of a round trip.
        """
        state = self.state
        state.unlinked.add(peer)
        state.forget_stall(peer)
        self._fit_timeout()
        if self._relies_on(peer):
            self._contact_us = None
            self._shorten_timeout(state.rng.randrange(0, state.round_trip_us()))

    def _relies_on(self, peer: ReplicaId) -> bool:
        return peer == self.state.leader

    def peer_up(self, peer: ReplicaId) -> None:
        """Repeat the requests of the current campaign to a peer whose link has come up.

        Earlier elections may have failed for lack of this link. In that case, end the timeout soon.
        """
        self.state.unlinked.discard(peer)
        self.ask((peer,))
        if self.state.leader is None and self._failures:
            self._failures = 0
            base_us = self.state.election_us()
            self._shorten_timeout(base_us + self.state.rng.randrange(0, base_us))

    def _shorten_timeout(self, us: int) -> None:
        """Let the timeout end after `us` at the latest."""
        left_us = self._since_us + self._timeout_us - self.state.now.mono_us
        if us < left_us:
            self._timeout_us -= left_us - us
            self._set_timer()

    def _on_campaign(self, peer: ReplicaId) -> None:
        """Cease to follow `peer`, which asks for a later term and so has resigned.

        The bytes of a leader's large message count as heartbeats. Say that A resigns and campaigns while it sends B a
        snapshot. B would go on hearing "its leader", and would ignore every candidate until the snapshot had ended.
        """
        if peer == self.state.leader:
            self.state.leader = self._contact_us = None

    def _leader_is_alive(self) -> bool:
        """True if a leader was heard within an election timeout. Such a leader is not voted out (stickiness).

        Say that only the link between C and the leader A breaks. If B voted for C, A would be deposed although it
        works, and all clients would wait for an election. A would then not hear its new leader C, and would depose C in
        the same way.
        """
        state = self.state
        if state.role is Role.LEADER:
            return True
        return self._contact_us is not None and state.now.mono_us < self._contact_us + state.election_us()

    # -- terms

    def follow(self, term: int, leader: ReplicaId | None = None) -> None:
        """Be a follower in `term`, which is this one or a later one.

        A leader runs no election timer. So a deposed leader starts the timer, or it would never campaign if no
        successor came.
        """
        state = self.state
        deposed = state.role is Role.LEADER
        if term > state.term:
            state.enter(term)
            self._contact_us = None
        if leader is not None and leader != state.leader:
            state.note("term", f"{term}, led by {leader}")
        state.role = Role.FOLLOWER
        state.leader = leader
        if deposed:
            self._contact_us = None
            state.announce("deposed")
            self._rest()

    def on_timeout_now(self, peer: ReplicaId, message: TimeoutNow) -> None:
        """Begin an election at once, as the leader asked, unless this replica lacks the links to win it.

        The election deposes a working leader even if the election fails. For the same reason, a late request of an
        earlier term is ignored.
        """
        state = self.state
        can_win = state.n - len(state.unlinked) >= state.election_quorum
        if message.term == state.term and peer == state.leader and can_win:
            self.campaign(is_invited=True)

    def digest(self) -> tuple[object, ...]:
        """Return the state for digests."""
        return (self._since_us, self._timeout_us, self._contact_us, self._failures, sorted(self.state.unlinked))
