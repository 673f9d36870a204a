"""The view change and the recovery of VR ("Viewstamped Replication Revisited", 4.2 and 4.3).

A *view* is a term, and its leader is the *primary*. A replica is *normal* in a view once its disk has the log with
which that view began.

A replica whose timeout ends only *wants* another view, which promises nothing. The change has *begun* once a majority
wants it. Only then do replicas leave their view, so one that was cut off disturbs no primary. The new primary is the
next in rotation, whatever its log. It fetches the best log of a majority before it starts the view.

A restarted replica is *recovering*. It follows no primary until a majority has answered its *nonce*, a number that
names this restart. That majority must include the current primary. So the replica does not follow a primary that was
replaced meanwhile. Its disk has all that it promised, so it counts itself and takes part in view changes. Otherwise the
cluster could not come back after all replicas restart at once.
"""

from contextlib import suppress

from epaxos.ids import ReplicaId, ballot_owner, next_ballot
from epaxos.protocols.interface import NEWEST, NOTHING
from epaxos.protocols.leader.ballots import BallotElection
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.leader.flow import page
from epaxos.protocols.leader.member import Role
from epaxos.protocols.vr.messages import DoViewChange, GetLog, NewLog, Recovery, RecoveryResponse, StartViewChange
from epaxos.protocols.vr.state import State
from epaxos.storage.damage import SpoiledRecord


class Elect(BallotElection):
    """The part that every replica plays in view changes and recoveries."""

    state: State

    def __init__(self, state: State) -> None:
        super().__init__(state)
        self.nonce = 0
        self._responses: dict[ReplicaId, tuple[int, bool]] = {}
        """For each replica that has answered the nonce: its view, and True if it is that view's primary."""
        self._linked = {state.me}
        self._wanted = 0
        """The view that this replica wants and has not begun yet, or 0."""
        self._wanting: set[ReplicaId] = set()
        """The replicas that want the view `_wanted`, this one included."""
        self._logs: dict[ReplicaId, DoViewChange] = {}
        """At the new primary: the DoViewChange of each replica so far."""
        self._source: ReplicaId | None = None
        """At the new primary: the replica with the best log, from which it fetches."""
        self._is_flowing = False
        """True if an operation has come from `_source` since the last request."""

    def _end_campaign(self) -> None:
        super()._end_campaign()
        self._wanted = 0
        self._logs = {}
        self._source = None
        self._is_flowing = False

    def peer_up(self, peer: ReplicaId) -> None:
        self._linked.add(peer)
        super().peer_up(peer)

    def peer_down(self, peer: ReplicaId) -> None:
        self._linked.discard(peer)
        super().peer_down(peer)

    def ask(self, peers: tuple[ReplicaId, ...]) -> None:
        """Send or repeat the requests of the present step. Do not ask again for operations that are still arriving."""
        state = self.state
        if self._wanted:
            state.send(peers, StartViewChange(view=self._wanted, begun=False))
        if state.role is Role.RECOVERING:
            state.send(peers, Recovery(nonce=self.nonce))
        elif state.role is Role.CANDIDATE:
            state.send(peers, StartViewChange(view=state.term, begun=True))
            state.send(tuple(peer for peer in peers if peer == state.owner), self._own_log())
            if self._source in peers and not self._is_flowing:
                self._fetch()
            self._is_flowing = False

    def refuse(self, peer: ReplicaId) -> None:
        self.state.send((peer,), StartViewChange(view=self.state.term, begun=True))

    # -- leaving a view

    def campaign(self, *, is_invited: bool) -> None:
        """Ask for the next view whose primary has a link to this replica. The views before it would only time out.

        A replica that the primary has invited to take over begins its own view at once. The others still hear the
        primary, so no majority would ask for that view.
        """
        state = self.state
        if is_invited:
            self._begin(next_ballot(state.term, state.me, state.n))
        else:
            self._want(max(self._wanted, min(next_ballot(state.term, each, state.n) for each in self._linked)))
            self._rest()

    def _want(self, view: int) -> None:
        if view != self._wanted:
            self._wanted = view
            self._wanting = {self.state.me}
        self.state.leader = self._contact_us = None
        self._ask_all()

    def on_start_view_change(self, peer: ReplicaId, message: StartViewChange) -> None:
        """Join a view change that has begun. Support a view change that is only wanted, unless the primary is alive.

        Otherwise one replica with a broken link could depose a primary that works. A primary that asks for a later view
        has resigned, and no longer counts as alive (`_on_campaign`).

        A majority must want the same view. So the highest wanted view wins, and this replica names that view to a peer
        that wants a lower one.
        """
        if message.view > self.state.term:
            self._on_campaign(peer)
        if message.begun:
            self._join(message.view)
        elif message.view < self._wanted:
            self.state.send((peer,), StartViewChange(view=self._wanted, begun=False))
        elif message.view > self.state.term and not self._leader_is_alive():
            if message.view > self._wanted:
                self._want(message.view)
            self._wanting.add(peer)
            if len(self._wanting) >= self.state.quorum:
                self._begin(message.view)

    def _join(self, view: int) -> None:
        """Join the change to a later view, or resume the present one after a restart.

        A restart resumes only a view change that had not ended here, so that no view is led twice. Say that the primary
        A sent x to B as operation 9, and lost its own copy in a power cut. If A led the same view again, it would give
        the number 9 to y, and B would take y for a duplicate and execute x.
        """
        state = self.state
        if view > state.term or (view == state.term and state.role is Role.RECOVERING and not state.is_synced):
            self._begin(view)

    def _begin(self, view: int) -> None:
        """Leave all earlier views, and send this replica's log to the new primary.

        DoViewChange waits for the view to be durable. Say that B sends its log to the new primary C, and forgets the
        view in a power cut. B could then help the old primary A to commit a write that is not in the log which C has
        chosen.
        """
        state = self.state
        self._stand(Role.CANDIDATE, view)
        self._ask_all()
        if state.owner == state.me:
            self.held += 1
            state.note("election", f"view {view}")
            self.on_do_view_change(state.me, self._own_log())

    def _own_log(self) -> DoViewChange:
        state = self.state
        log = state.log
        return DoViewChange(
            view=state.term, normal=state.synced, op=log.last, op_view=log.last_term, commit=state.commit
        )

    # -- the new primary

    def on_do_view_change(self, peer: ReplicaId, message: DoViewChange) -> None:
        """Once a majority has described its logs, choose the best: by the latest normal view, and then by length.

        A majority includes a replica with every committed operation. The longest log need not be that replica's. Say
        that A appended operations 5 to 9 in view 1 and sent none, and that B and C committed another operation 5 in
        view 2. A's log is the longest, and lacks that write.
        """
        state = self.state
        self._join(message.view)
        # The choice is made once. Any majority will do, and a second choice would mix two logs in one transfer.
        if message.view != state.term or state.role is not Role.CANDIDATE or self._source is not None:
            return
        self._logs[peer] = message
        if len(self._logs) >= state.quorum:
            self._source, best = max(self._logs.items(), key=lambda each: (each[1].normal, each[1].op))
            state.aim(best.op, best.op_view)
            self._fetch()

    def _fetch(self) -> None:
        """Ask for the rest of the best log. If this replica has all of that log, wait until it is on disk.

        Say that the best log ends at 9, and this one at 5. If the view started now, operations 6 to 9, which may be
        acknowledged writes, would be replaced by new batches. The view starts once the save that makes this replica
        normal (`is_synced`) is durable, so that this replica cannot lead the same view again after a restart.
        """
        state = self.state
        assert self._source is not None
        if not state.is_synced:
            state.send((self._source,), GetLog(view=state.term, op=state.matched))
        elif not self._winning_seq:
            self._winning_seq = state.write_seq

    def on_get_log(self, peer: ReplicaId, message: GetLog) -> None:
        """Send a page of operations. The primary asks for each page, so that a long log does not overflow the link.

        The page ends before a compacted or damaged operation (DR3), since the view must not start with a gap. The view
        change then times out, and the next replica in rotation tries.
        """
        state = self.state
        log = state.log
        if message.view == state.term and message.op >= log.base:
            entries = ((op, log.entry(op)) for op in range(message.op + 1, log.last + 1))
            with suppress(SpoiledRecord):
                for op, (op_view, payload), pauses in page(entries, state.limits.page_bytes):
                    state.send((peer,), NewLog(view=state.term, op=op, op_view=op_view, payload=payload, pauses=pauses))

    def on_new_log(self, peer: ReplicaId, message: NewLog) -> None:
        """Store the next operation of the best log. Committed operations execute at once, which frees their memory.

        The log has no gaps, so an operation out of order is dropped. `ask` fetches it again.
        """
        state = self.state
        if (message.view, peer, message.op) == (state.term, self._source, state.matched + 1):
            self._is_flowing = True
            state.take(message.op, Entry(message.op_view, message.payload))
            state.commit_upto(min(self._logs[peer].commit, state.matched))
            if message.pauses or state.is_synced:
                self._fetch()

    # -- recovery

    def start(self) -> None:
        """Recover after a restart. A replica that was never in a view, or has no peers, has nothing to ask."""
        state = self.state
        if state.term and state.others:
            self._stand(Role.RECOVERING, state.term)
            self._ask_all()
        else:
            super().start()

    def on_recovery(self, peer: ReplicaId, message: Recovery) -> None:
        """Tell a restarted replica the view, once the view is durable here. At a primary it is durable already.

        Say that A leads view 1, and B begins view 2 on a disk that hangs. No other replica hears of view 2, so it never
        gets a primary. If B named it to the restarted C, then C would wait for that primary, and never follow A.
        """
        state = self.state
        response = RecoveryResponse(view=state.term, nonce=message.nonce, primary=state.is_leader)
        state.send((peer,), response, NOTHING if state.is_leader else NEWEST)

    def on_recovery_response(self, peer: ReplicaId, message: RecoveryResponse) -> None:
        """Follow the primary of the latest view that a majority knows. A state transfer brings the log.

        The nonce keeps out the answers to an earlier restart, whose primary may have been replaced.
        """
        state = self.state
        if state.role is not Role.RECOVERING or message.nonce != self.nonce:
            return
        self._responses[peer] = message.view, message.primary
        view, has_primary = max((state.term, False), *self._responses.values())
        if has_primary and len(self._responses) + 1 >= state.quorum:
            self.follow(view, ballot_owner(view, state.n))
            self.on_leader_contact()

    def digest(self) -> tuple[object, ...]:
        wishes = (self._wanted, sorted(self._wanting), sorted(self._linked))
        return (super().digest(), wishes, self._responses, self._logs, self._source, self._is_flowing)
