"""Linearizable reads without the log: ReadIndex (Ongaro's dissertation, 6.4).

The leader notes its commit index, and a quorum confirms in one round of heartbeats that it still leads. A read that
waits for the execution of that index sees everything that was answered before the read began. A follower asks the
leader for an index only, and answers the read itself. While enough rounds are in flight, further reads share the next
one. There are no leases, so no clock is trusted.

A request and its reply name the incarnation that asked, since reads are numbered anew after a restart. Say that B asks
for its read 1, restarts, and asks for a new read 1. The late reply to the first would serve the second, with an index
from before writes that have been acknowledged since.
"""

from collections import deque
from typing import Final, NamedTuple

from epaxos.errors import Rejected
from epaxos.ids import BatchNumber, ReplicaId
from epaxos.protocols.interface import NOTHING, ClearTimer, Serve, SetTimer, Settle
from epaxos.protocols.leader.leadership import Leadership
from epaxos.protocols.leader.member import Member
from epaxos.protocols.leader.messages import ReadIndex, ReadIndexOK

ROUNDS_MAX: Final = 8
"""The most rounds of heartbeats that may be in flight to confirm reads. If it is too small, a read waits for a round to
end before its own round begins. If it is too large, nearly every read has heartbeats of its own."""


class _Round(NamedTuple):
    """A round of heartbeats in flight, the commit index when it began, and the reads that wait for it."""

    round: int
    commit: int
    names: list[BatchNumber]


class Reads:
    """Gets a read index for the reads of this replica's clients.

    At the leader, it also confirms the followers' reads.
    """

    def __init__(self, state: Member, lead: Leadership) -> None:
        self.state = state
        self.lead = lead
        self.open: dict[BatchNumber, int] = {}
        """This replica's reads that have no index yet, oldest first. Each has the monotonic time of its request, or 0
        if no leader was known."""
        self._waiting: list[BatchNumber] = []
        """At the leader: the reads that wait for the next round to begin."""
        self._rounds: deque[_Round] = deque()
        self.served = 0

    # -- at the replica that was asked

    def read(self, name: BatchNumber, deadline_us: int) -> None:
        """Accept a read-only batch of this replica's clients, and ask the leader for its index."""
        self.state.effects.append(SetTimer(timer=("read", name), at_us=deadline_us))
        self._ask([name])

    def _ask(self, names: list[BatchNumber]) -> None:
        """Ask the leader for an index, or hold the reads while there is none. Asking twice is harmless."""
        state = self.state
        for name in names:
            self.open.pop(name, None)
            self.open[name] = 0 if state.leader is None else state.now.mono_us
            if state.is_leader:
                self._waiting.append(name)
            elif state.leader is not None:
                # Do not wait for the disk: a request reveals nothing that must be durable.
                ask = ReadIndex(incarnation=name.incarnation, number=name.number)
                state.send((state.leader,), ask, NOTHING)
        if state.is_leader:
            self.proceed()

    def leader_known(self) -> None:
        """Ask the new leader for an index for every open read.

        The rounds of earlier terms are dropped. Each term numbers its rounds of heartbeats anew. If round 5 of an
        earlier term were kept, the replies to round 5 of this term would confirm its old commit index. A read would
        then miss all writes since.
        """
        self._waiting = []
        self._rounds = deque()
        self._ask(list(self.open))

    def link_up(self, peer: ReplicaId) -> None:
        """Ask again if the link to the leader came up: messages in flight may have been lost."""
        if peer == self.state.leader:
            self._ask(list(self.open))

    def tick(self) -> None:
        """Ask again for reads that have had no answer for two round trips.

        An answer takes one round trip to the leader, and another in which a quorum confirms that leader.
        """
        if not self.state.is_leader:
            overdue_us = self.state.now.mono_us - 2 * self.state.round_trip_us()
            self._ask([name for name, asked_us in self.open.items() if asked_us <= overdue_us])

    def on_read_index_ok(self, message: ReadIndexOK) -> None:
        """Serve the read that the leader's answer names, unless it was served before."""
        self._serve(BatchNumber(self.state.origins[self.state.me], message.incarnation, message.number), message.index)

    def _serve(self, name: BatchNumber, index: int) -> None:
        if self.open.pop(name, None) is not None:
            self.served += 1
            self.state.effects.append(ClearTimer(timer=("read", name)))
            self.state.effects.append(Serve(name=name, order=index))

    def deadline(self, name: BatchNumber) -> None:
        """Reject a read that has no index by its deadline. It was certainly not applied."""
        if self.open.pop(name, None) is not None:
            detail = "no leader confirmed the read before its deadline"
            self.state.effects.append(Settle(name=name, outcome=Rejected("no_quorum", detail)))

    # -- at the leader

    def on_read_index(self, peer: ReplicaId, message: ReadIndex) -> None:
        """Queue a follower's read for the next round.

        A replica that no longer leads stays silent, and the follower asks the next leader.
        """
        if self.state.is_leader:
            self._waiting.append(BatchNumber(self.state.origins[peer], message.incarnation, message.number))
            self.proceed()

    def proceed(self) -> None:
        """Answer the reads that a quorum has confirmed, and begin a round for those that wait.

        Say that A is cut off, and C is elected and acknowledges `SET k new`. A still believes that it leads, and
        without a round it would reply to `GET k` with the old value. A read joins no round that is in flight: B may
        have confirmed that one just before it voted for C.

        No round begins before this leader has committed the entries that it took over (`settled`). The last leader may
        have acknowledged a write and died before it told anyone of the commit, and the read would miss it (6.4, step
        1).

        A leader that is a quorum by itself waits for no answer, so it serves the reads of its round at once.
        """
        confirmed = self.lead.confirmed()
        while self._rounds and self._rounds[0].round <= confirmed:
            _, commit, names = self._rounds.popleft()
            for name in names:
                self._answer(name, commit)
        if self._waiting and self.state.settled and len(self._rounds) < ROUNDS_MAX:
            names, self._waiting = self._waiting, []
            self._rounds.append(_Round(self.lead.open_round(), self.state.commit, names))
            if self.state.quorum == 1:
                self.proceed()

    def _answer(self, name: BatchNumber, index: int) -> None:
        asker = self.state.origins.index(name.origin)
        if asker == self.state.me:
            self._serve(name, index)
        else:
            # Do not wait for this disk: the index is committed, so a quorum has it on disk.
            ok = ReadIndexOK(incarnation=name.incarnation, number=name.number, index=index)
            self.state.send((asker,), ok, NOTHING)

    def digest(self) -> tuple[object, ...]:
        """Return the state for digests."""
        return (list(self.open.items()), self._waiting, list(self._rounds))
