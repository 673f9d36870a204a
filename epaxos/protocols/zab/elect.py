"""The leader election and the discovery phase of Zab.

An *epoch* is a term, a *history* is a log, and a *zxid* is the epoch and the index of an entry. A replica's *accepted*
epoch is its promise to take nothing from earlier leaders. Its *current* epoch is the last one whose initial history it
has.

A replica without a leader is *looking*. It passes on the best vote that it has heard: the highest current epoch, then
the highest zxid. Each timeout begins a new *round* of votes. A vote is not saved, and promises nothing. Safety rests on
the next phase, *discovery*, in which the winner of the votes is the candidate. A majority must accept the candidate's
new epoch, and report histories that are no better than the candidate's. So no history ever travels to the leader.
"""

from epaxos.ids import ReplicaId, next_ballot
from epaxos.protocols.leader.ballots import BallotElection
from epaxos.protocols.leader.member import Role
from epaxos.protocols.zab.messages import AckEpoch, FollowerInfo, NewEpoch, Notification
from epaxos.protocols.zab.state import State


def _rank(vote: Notification) -> tuple[int, ...]:
    """Return the sort key of a vote.

    Among equal histories the preferred leader wins, which saves a hand-over. The replica id breaks a tie.
    """
    return vote.round, vote.current, vote.zxid_epoch, vote.counter, vote.preferred, vote.leader


class Elect(BallotElection):
    """The part that every replica plays in elections and discovery."""

    state: State

    def __init__(self, state: State) -> None:
        super().__init__(state)
        self._round = 0
        self._vote: Notification | None = None
        """This replica's vote, while it is looking."""
        self._agreeing: set[ReplicaId] = set()
        """The replicas whose vote equals this replica's, itself included."""
        self._epochs: dict[ReplicaId, int] = {}
        """The accepted epochs of the replicas that have elected this one."""

    def _end_campaign(self) -> None:
        super()._end_campaign()
        self._vote = None

    def ask(self, peers: tuple[ReplicaId, ...]) -> None:
        state = self.state
        if self._vote is not None:
            state.send(peers, self._vote)
        elif state.role is Role.CANDIDATE:
            state.send(tuple(peer for peer in peers if peer not in state.reports), NewEpoch(epoch=state.term))

    def refuse(self, peer: ReplicaId) -> None:
        self.state.send((peer,), FollowerInfo(epoch=self.state.term, round=0))

    # -- election

    def campaign(self, *, is_invited: bool) -> None:
        """Begin a campaign.

        A replica that the leader has invited to take over skips the votes, which fail while a leader is heard.
        """
        if is_invited:
            self._discover(self.state.term)
        else:
            self._stand(Role.PRECANDIDATE, self.state.term)
            self._cast(self._own_vote(self._round + 1))

    def _own_vote(self, round_: int) -> Notification:
        state = self.state
        current, zxid_epoch, counter = state.rank
        # After a change of the voters, one of them (`is_first`) campaigns at once, as the most likely to be up to date.
        preferred = state.preferred == state.me or (state.is_first and not state.term)
        return Notification(
            round=round_, current=current, zxid_epoch=zxid_epoch, counter=counter, preferred=preferred, leader=state.me
        )

    def _cast(self, vote: Notification) -> None:
        self._round = vote.round
        self._vote = vote
        self._agreeing = {self.state.me}
        self._epochs = {}
        self._ask_all()

    def on_notification(self, peer: ReplicaId, message: Notification) -> None:
        """Adopt a better vote or a later round. Answer a worse vote with this replica's own, so that all come to agree.

        Votes are ignored while a leader is heard, or one replica with a broken link could depose a leader that works.
        A candidate ignores them too, since late ones would end its discovery.

        A dead replica may have the best history, and votes for it must not live on. So in each round a replica starts
        from a vote for itself. A replica that joins an election uses a round in which it has not voted yet.
        """
        state = self.state
        # A leader that votes has resigned, and no longer counts as heard. But a delayed vote from before it led shows
        # no resignation. Such a vote has a `current` below this term.
        if message.current >= state.term:
            self._on_campaign(peer)
        if self._leader_is_alive() or state.role is Role.CANDIDATE:
            return
        if self._vote is None:
            self._stand(Role.PRECANDIDATE, state.term)
            self._cast(max(message, self._own_vote(max(message.round, self._round + 1)), key=_rank))
        elif _rank(message) > _rank(self._vote):
            self._cast(max(message, self._own_vote(message.round), key=_rank))
        elif message != self._vote:
            self.ask((peer,))
        if message == self._vote:
            self._agreeing.add(peer)
            if len(self._agreeing) >= state.quorum and message.leader != state.me:
                state.send((message.leader,), FollowerInfo(epoch=state.term, round=self._round))

    # -- discovery

    def on_follower_info(self, peer: ReplicaId, message: FollowerInfo) -> None:
        """Once a majority has elected this replica, propose an epoch above all that they have accepted.

        Each of them would refuse a lower epoch. A candidate or a leader gives up if a peer has accepted a later epoch.
        That peer could never follow it.
        """
        state = self.state
        vote = self._vote
        if vote is not None and (vote.leader, vote.round) == (state.me, message.round):
            self._epochs[peer] = message.epoch
            if len(self._epochs) + 1 >= state.quorum:
                self._discover(max(state.term, *self._epochs.values()))
        elif message.epoch > state.term and state.role in (Role.CANDIDATE, Role.LEADER):
            self.follow(message.epoch)

    def _discover(self, above: int) -> None:
        """Begin discovery: accept this replica's next epoch after `above`, and send NewEpoch to all."""
        state = self.state
        self._stand(Role.CANDIDATE, next_ballot(above, state.me, state.n))
        self.held += 1
        state.note("election", f"{state.TERM} {state.term}")
        self._ask_all()
        self._count()

    def on_new_epoch(self, peer: ReplicaId, message: NewEpoch) -> None:
        """Accept the epoch and report this replica's history, unless a later epoch was accepted before.

        The report waits for the epoch to be durable. Say that B reports its history to C, and forgets the epoch in a
        power cut. B could then help the old leader A to commit a write that C's history lacks.

        The candidate counts as a leader that is heard, so that no new election disturbs its discovery. An elected
        leader also repeats NewEpoch until it has a report. So if the epoch is unchanged, this replica keeps the leader
        that it knows.
        """
        state = self.state
        if message.epoch < state.term:
            self.refuse(peer)
            return
        self.follow(message.epoch, state.leader if message.epoch == state.term else None)
        self.on_leader_contact()
        self._rest()
        state.report(peer)

    def on_ack_epoch(self, peer: ReplicaId, message: AckEpoch) -> None:
        """Count a follower of the prospective leader."""
        if message.epoch == self.state.term and self.state.role is Role.CANDIDATE:
            self.state.reports[peer] = message
            self._count()

    def _count(self) -> None:
        """Make this replica's history the initial history of the epoch, if it is the best among a majority.

        A majority includes a replica with every committed transaction. Winning the votes does not prove that this
        replica's history has them all. Say that B votes for C, and then still acknowledges a write of the old leader A,
        which replies to its client. If B counted now, C would lead and tell B to truncate that write. So a follower
        with a better history does not count.
        """
        state = self.state
        behind = sum((each.current, each.zxid_epoch, each.counter) <= state.rank for each in state.reports.values())
        if behind + 1 >= state.quorum and not self._winning_seq:
            state.save_synced()
            self._winning_seq = state.write_seq

    def digest(self) -> tuple[object, ...]:
        return (super().digest(), self._round, self._vote, sorted(self._agreeing), self._epochs)
