"""The backup of VR: it appends operations in order, and asks for a state transfer at a gap (4.1, 5.2).

`protocol` passes on only the messages of the current view's primary. The numbers are sections of "Viewstamped
Replication Revisited".

A *view* is a term, its leader is the *primary*, and an *operation* is a log entry. The log here is known to be the
primary's up to `matched`. In a *state transfer* the primary sends the operations after that.
"""

from epaxos.ids import ReplicaId
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.vr.messages import Commit, GetState, NewState, NewStateOK, Prepare, PrepareOK, StartView
from epaxos.protocols.vr.state import State


class Follow:
    """Handles the messages of this view's primary. Every acknowledgement waits for the disk.

    The primary counts PrepareOK as a copy. Say that A replied to its client on B's copy, and a power cut took that
    copy. Once A has died, the view change of B and C would find the write in no log.
    """

    def __init__(self, state: State) -> None:
        self.state = state

    def on_start_view(self, peer: ReplicaId, message: StartView) -> None:
        """Record where the view's first log ends (`goal`). Acknowledge that log if it is here, or else ask for it.

        A repeated StartView needs no answer, since a heartbeat follows it.
        """
        if self.state.goal is None:
            self.state.aim(message.op, message.op_view)
            self._answer(peer, message.op, 0)

    def on_operation(self, peer: ReplicaId, message: Prepare | NewState) -> None:
        """Append an operation of this view or of an earlier one, if it is the next, and acknowledge it."""
        view = message.view if isinstance(message, Prepare) else message.op_view
        self.state.take(message.op, Entry(view, message.payload))
        self._learn(message.commit)
        if message.op <= self.state.matched or self.state.may_report_gap():
            self._answer(peer, message.op, message.round)

    def on_commit(self, peer: ReplicaId, message: Commit) -> None:
        """Handle a heartbeat, whose answer shows that the primary is still followed, or a new commit number (round 0).

        In both cases, ask for any operation that was sent and is missing here. The primary resends only on request.
        """
        self._learn(message.commit)
        if message.round or message.sent > self.state.matched:
            self._answer(peer, message.sent, message.round)

    def _learn(self, commit: int) -> None:
        """Commit as far as the log is known to be the primary's.

        Say that the old primary left x here as operation 9, and the new one has committed y there. The commit number 9
        may arrive before y does. Without this limit, this replica would execute x while the others execute y.
        """
        self.state.commit_upto(min(commit, self.state.matched))

    def _answer(self, peer: ReplicaId, sent: int, round_: int) -> None:
        """Ask for what is missing, or acknowledge. Only a normal backup sends PrepareOK, which counts as a copy.

        A backup is *normal* once its disk has the whole log with which this view began. A view change prefers the log
        with the latest normal view. Say that B's copy helped to commit a write in view 3 while B was last normal in
        view 1. Once the primary has died, A's log of view 2 would win against B's, without the write.
        """
        state = self.state
        if sent > state.matched:
            state.send((peer,), GetState(view=state.term, op=state.matched))
        else:
            kind = PrepareOK if state.is_synced else NewStateOK
            state.send((peer,), kind(view=state.term, op=state.matched, round=round_))
