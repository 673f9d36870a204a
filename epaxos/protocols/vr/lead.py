"""The primary of VR, in normal operation and as the source of state transfers (4.1, 5.2 of the paper).

The primary is the leader of a *view*, and the backups are its followers. A backup is *normal* once its disk has the
whole log with which the view began. Until then it gets StartView again with each heartbeat, since that may be lost. A
Commit of round 0 is not a heartbeat: it only announces a commit.

No message waits for the primary's disk (`NOTHING`). The view was durable before it started, and the primary counts its
own copy only once that is durable.
"""

from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.protocols.interface import NOTHING
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.leader.synced_log import HistoryLeadership
from epaxos.protocols.vr.messages import Commit, NewState, NewStateOK, Prepare, PrepareOK, StartView


class Lead(HistoryLeadership):
    """The primary's role: it starts the view, sends operations, and counts the copies of normal backups."""

    def _take_over(self) -> None:
        self._start_view(self.state.others)

    def _start_view(self, peers: tuple[ReplicaId, ...]) -> None:
        """Send StartView, which names the last operation of the log with which the view began.

        If that operation is compacted, its view is no longer known, and the last compacted operation is named instead.
        The last compacted operation is committed and comes later in the log, so a backup that has it also has the whole
        log with which the view began.
        """
        state = self.state
        if peers:
            op = max(state.inherited, state.log.base)
            state.send(peers, StartView(view=state.term, op=op, op_view=state.log.term(op)), NOTHING)

    def _transmit(self, peers: tuple[ReplicaId, ...], prev: int, entry: Entry | None, round_: int) -> None:
        """Send an operation, or else the commit number.

        An operation of an earlier view goes as NewState, which names that view. Backups need the view to tell whether
        they have the same operation already.
        """
        view = self.state.term
        commit = self.state.commit
        op = prev + 1
        message: Message
        if entry is None:
            if round_:
                self._start_view(self._unsynced(peers))
            message = Commit(view=view, sent=prev, commit=commit, round=round_)
        elif entry.term == view:
            message = Prepare(view=view, op=op, payload=entry.payload, commit=commit, round=round_)
        else:
            message = NewState(view=view, op=op, op_view=entry.term, payload=entry.payload, commit=commit, round=round_)
        self.state.send(peers, message, NOTHING)

    def on_prepare_ok(self, peer: ReplicaId, message: PrepareOK) -> None:
        """Count the copy of a normal backup."""
        self.synced.add(peer)
        self._acknowledged(peer, message.op, message.round, counts=True)

    def on_new_state_ok(self, peer: ReplicaId, message: NewStateOK) -> None:
        """Let more operations be sent to a backup that is not normal yet, without counting its copy.

        A view change prefers the log with the latest normal view. Say that B's copy helped to commit a write in view 3
        while B was last normal in view 1. Once this primary has died, A's log of view 2 would win against B's, without
        the write.

        The copy does not count even if B is normal by now. The message may be from before a restart of B, after which B
        may have dropped the end of its log.
        """
        self._acknowledged(peer, message.op, message.round, counts=False)
