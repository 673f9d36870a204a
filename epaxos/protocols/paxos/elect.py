"""Phase 1 of Multi-Paxos, once for the whole log: a proposer collects promises and votes, and fills gaps with NOPs.

An acceptor *promises* to vote in no lower ballot, and *reports* its last vote in each open slot. A value is *chosen*
once a commit quorum has voted for it in one ballot. Every election quorum includes one of those voters.

The proposer's own acceptor promises last. So a replica that is cut off raises no promise, and does not preempt the
leader when it returns. A ballot reaches phase 2 only after that promise is durable, so a restarted proposer never uses
it again. Say that A proposes x for slot 9, forgets its ballot in a crash, and proposes y there in the same ballot. The
next proposer would find two values under one ballot, and could not tell which one may be chosen.
"""

from collections import defaultdict
from dataclasses import dataclass, field

from epaxos.command import NOP
from epaxos.ids import ReplicaId, next_ballot
from epaxos.protocols.leader.ballots import BallotElection
from epaxos.protocols.leader.election import DOUBLINGS_MAX
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.leader.flow import page
from epaxos.protocols.leader.leadership import Leadership
from epaxos.protocols.leader.member import Role
from epaxos.protocols.paxos.messages import Preempted, Prepare, Promise
from epaxos.protocols.paxos.state import State
from epaxos.protocols.paxos.synod import Decree, may_promise
from epaxos.storage.damage import SpoiledRecord


@dataclass(slots=True)
class _Report:
    """The votes of one acceptor, whose messages may arrive in any order."""

    next: int
    """The first slot that is not reported yet, or 0 if the report is complete."""
    early: dict[int, tuple[int, bool]] = field(default_factory=dict)
    """The messages that overtook earlier ones, by `Promise.first`. Each value is a pair: what `next` becomes after that
    message, and the message's `pauses`."""
    is_flowing: bool = False
    """True if the report has grown since the last request."""


class Elect(BallotElection):
    """The proposer and the acceptor of one replica in phase 1."""

    state: State

    def __init__(self, state: State, lead: Leadership) -> None:
        super().__init__(state)
        self._lead = lead
        self._ballot = 0
        """The ballot of the current campaign, or 0."""
        self._highest = 0
        """The highest ballot that this replica has campaigned with, or has seen in a Prepare."""
        self._transfer = False
        self._retries = False
        """True if this replica answered the last preemption with a new campaign at once, without backing off."""
        self._reports: dict[ReplicaId, _Report] = {}
        """The progress of each acceptor's report in the current campaign."""
        self._decrees = defaultdict[int, Decree](Decree)
        self._reported = 0
        """A count of this campaign's progress: it rises whenever a Promise, or a part of a large one, arrives. It is
        sent as `Prepare.heard`."""
        self._progress = 0, 0
        """At the acceptor: the highest (`ballot`, `heard`) of any Prepare that it has promised."""

    # -- the proposer

    def campaign(self, *, is_invited: bool) -> None:
        """Begin phase 1 with a ballot above all that this replica has seen, since acceptors refuse a lower one."""
        state = self.state
        self._stand(Role.CANDIDATE, state.term)
        self._ballot = self._highest = next_ballot(max(state.term, self._highest), state.me, state.n)
        if is_invited:  # The leader hands over. Without this early promise, its next heartbeat would end the campaign.
            state.enter(self._ballot)
        self._transfer = is_invited
        self._reported = 0
        self._reports = {peer: _Report(state.commit + 1) for peer in state.others}
        self.held += 1
        state.note("election", f"ballot {self._ballot}")
        self._ask_all()
        self._count()

    def _end_campaign(self) -> None:
        super()._end_campaign()
        self._ballot = 0
        self._reports = {}
        self._decrees = defaultdict(Decree)

    def ask(self, peers: tuple[ReplicaId, ...]) -> None:
        """Ask again for the reports that have stalled. Asking for a report that still grows would only duplicate it.

        The other acceptors get a Prepare that asks for nothing. It shows progress, so that they do not campaign.
        """
        for peer in peers if self._ballot else ():
            report = self._reports[peer]
            self._prepare(peer, 0 if report.is_flowing else report.next)
            report.is_flowing = False

    def _prepare(self, peer: ReplicaId, first: int) -> None:
        self.state.send(
            (peer,), Prepare(ballot=self._ballot, first=first, heard=self._reported, transfer=self._transfer)
        )

    def on_promise(self, peer: ReplicaId, message: Promise) -> None:
        """Record one part of an acceptor's report. Votes of acceptors outside the quorum do no harm.

        A report counts only once all its parts are here. Say that B alone in this quorum has voted for the chosen value
        of slot 9, and that part is lost while the part for slot 10 arrives. Slot 9 would look empty, and get a NOP in
        place of an acknowledged write.

        A large report comes in pages, so that it does not overflow the link. The last message of a page `pauses`, and
        the proposer then asks for the next page.
        """
        if message.ballot != self._ballot or self._winning_seq:
            return
        report = self._reports[peer]
        if message.payload is not None:
            self._decrees[message.slot].report(Entry(message.voted, message.payload))
        report.early[message.first] = (0 if message.payload is None else message.slot + 1), message.pauses
        while report.next in report.early:
            report.next, pauses = report.early.pop(report.next)
            report.is_flowing = True
            self._go_on()
            if pauses:
                self._prepare(peer, report.next)
        self._count()

    def on_sending(self, peer: ReplicaId) -> None:
        """Count the arriving bytes of a large vote as progress of the campaign.

        A new campaign would not help, since any other proposer would have to collect that vote as well.
        """
        if self._reports[peer].next:
            self._go_on()

    def _go_on(self) -> None:
        """Restart the campaign's timeout. The next Prepare restarts the election timeouts of the acceptors too.

        Otherwise a report that takes longer than one timeout would fail every campaign.
        """
        self._reported += 1
        self._since_us = self.state.now.mono_us

    def _count(self) -> None:
        """Once an election quorum has reported, save this replica's own promise. When that is durable, it has won.

        Only an election quorum is sure to include a voter of every chosen value. Say that five voters commit with two
        and elect with four. A and B have chosen a write. The majority C, D and E knows nothing of it, and would
        overwrite it.
        """
        state = self.state
        if 1 + sum(not report.next for report in self._reports.values()) >= state.election_quorum:
            state.enter(self._ballot)
            self._winning_seq = state.write_seq

    def wins(self) -> bool:
        """Return whether the campaign is won. If so, vote in the new ballot for every value that may be chosen.

        That is the highest vote of each slot, including this replica's. In a slot without a vote, no value can have
        been chosen. It gets a NOP, since slots are decided in order and all later ones would wait for it.
        """
        state = self.state
        decrees = self._decrees
        if not super().wins():
            return False
        for slot, vote in state.log.votes(state.commit + 1):
            decrees[slot].report(vote)
        for slot in range(state.commit + 1, max(decrees, default=0) + 1):
            state.put(slot, Entry(state.term, decrees[slot].value(NOP)))
        return True

    def on_preempted(self, peer: ReplicaId, message: Preempted) -> None:
        """Back off for a random time that doubles, so that one of two duelling proposers finishes.

        A leader tries again at once. Say that A has beaten C in an election, but D still has C's higher ballot as its
        promise, and refuses A. A's followers ignore other proposers, so a pause would only leave the clients waiting. A
        retries at once a second time only if a quorum has answered it since the first retry (`confirmed`). Otherwise
        two such leaders could preempt each other for ever. A leader that hands over (not `accepting`) would preempt its
        successor, so it backs off.
        """
        state = self.state
        if state.role is Role.FOLLOWER or message.ballot <= max(self._ballot, state.term):
            return
        self._retries = state.is_leader and self._lead.accepting and (self._lead.confirmed() > 0 or not self._retries)
        self.follow(message.ballot)
        if self._retries:
            self.campaign(is_invited=False)
            return
        self._failures += 1
        pause_us = state.round_trip_us() << min(self._failures, DOUBLINGS_MAX)
        self._rest()
        self._shorten_timeout(pause_us + state.rng.randrange(0, pause_us))

    # -- the acceptor

    def refuse(self, peer: ReplicaId) -> None:
        self.state.send((peer,), Preempted(ballot=self.state.term))

    def on_prepare(self, peer: ReplicaId, message: Prepare) -> None:
        """Promise, unless another leader lives or this replica is the better proposer.

        If this replica campaigns with a higher ballot, it answers with its own Prepare, so that the peer gives way.

        While a leader is heard, a Prepare is ignored. Otherwise one replica with a broken link could depose a leader
        that works. There are two exceptions, both for a higher ballot. The leader may have asked the proposer to take
        over (`transfer`). Or the proposer is the leader itself, which has then ceased to lead.
        """
        state = self.state
        ballot = message.ballot
        self._highest = max(self._highest, ballot)
        if not may_promise(state.term, ballot):
            self.refuse(peer)
        elif ballot < self._ballot:
            self.ask((peer,))
        elif self._leader_is_alive() and not (ballot > state.term and (message.transfer or peer == state.leader)):
            return
        elif not self._lags(message):
            self._promise(peer, message)
        elif ballot > state.term:
            self.campaign(is_invited=False)

    def _lags(self, message: Prepare) -> bool:
        """True if the proposer is too far behind to get a promise.

        Compacted votes cannot be reported, and the proposer would take them for gaps. Say that it asks from slot 5 on,
        and this replica has compacted up to 100. The proposer would fill 5 to 100 with NOPs, in place of acknowledged
        writes. So this replica promises nothing. It campaigns itself, unless it has promised that ballot before.

        The same goes for a proposer that lacks `proposer_lag_slots` chosen slots: clients would wait while it fetches
        and proposes them all again. That limit is only for speed, so it does not stop a hand-over.
        """
        state = self.state
        lagging = 0 if message.transfer else state.commit - state.limits.proposer_lag_slots
        return 0 < message.first <= max(state.log.base, lagging)

    def _promise(self, peer: ReplicaId, message: Prepare) -> None:
        """Promise the ballot, and report one page of votes from slot `message.first` on.

        The report waits for the promise to be durable. Say that B reports to C that slot 9 is empty, and forgets its
        promise in a power cut. B could then help the old leader A to choose x there, while C chooses y.
        """
        ballot = message.ballot
        first = message.first
        self.follow(ballot)
        # Restart the election timeout only if the proposer has made progress. Otherwise a proposer that hears no
        # answers would keep this replica from campaigning for ever.
        if (ballot, message.heard) > self._progress:
            self._progress = ballot, message.heard
            self._rest()
        try:
            if first:
                self._report(peer, ballot, first)
        except SpoiledRecord:
            # A vote is damaged on this disk. Leaving it out would show a gap, so the report stays incomplete (DR3).
            # This replica can still lead, since its own phase 1 reads no slot that it has executed. But as a leader it
            # could not send the damaged value to any acceptor. So it waits half a timeout before it campaigns. In that
            # time the proposer may win with the reports of others.
            self._shorten_timeout(self.state.election_us() // 2)

    def _report(self, peer: ReplicaId, ballot: int, first: int) -> None:
        state = self.state
        pauses = False
        for slot, (voted, payload), pauses in page(state.log.votes(first), state.limits.page_bytes):
            state.send(
                (peer,), Promise(ballot=ballot, first=first, slot=slot, voted=voted, payload=payload, pauses=pauses)
            )
            first = slot + 1
        if not pauses:
            state.send((peer,), Promise(ballot=ballot, first=first))

    def digest(self) -> tuple[object, ...]:
        votes = sorted((slot, each.highest.term) for slot, each in self._decrees.items() if each.highest)
        return (super().digest(), self._ballot, self._highest, self._reports, votes, self._progress, self._retries)
