"""The follower of Zab: it synchronises with the leader, and then appends proposals in order.

An *epoch* is a term, a *history* is a log, and a *zxid* is the epoch and the index of an entry. The follower *reports*
its last zxid, and the leader replies with Diff if it has that entry, with Trunc if not, and with Snap if it has
compacted it. Elections prefer the highest *current* epoch: the last one whose initial history a replica has.

The follower saves the history, then its current epoch, and then acknowledges the new leader. If it saved the epoch
first, a crash could leave a short history that wins the next election (ZOOKEEPER-4643). If it acknowledged first, the
leader would commit transactions that a crash can take from this disk (ZOOKEEPER-4646).

Zab assumes FIFO connections, and synchronises again when one breaks. Here any message that does not fit the history
causes a new synchronisation.
"""

from epaxos.ids import ReplicaId
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.zab.messages import Ack, AckNewLeader, Commit, Diff, NewLeader, Proposal, Snap, Trunc
from epaxos.protocols.zab.state import State


class Follow:
    """Handles the messages of the accepted epoch's leader. Every acknowledgement waits for the disk.

    The leader counts an acknowledgement as a copy. Say that A replied to its client on B's copy, and a power cut took
    that copy. Once A has died, B and C would elect a leader without the write.
    """

    def __init__(self, state: State) -> None:
        self.state = state

    def on_diff(self, peer: ReplicaId, message: Diff) -> None:
        """Accept proposals from now on, if the Diff names this history's last zxid. Acknowledge, or report that zxid.

        Histories with a common zxid are equal up to it, so this one is a prefix of the leader's. A late Diff for
        another zxid says nothing about the entries after that one.
        """
        if (message.zxid_epoch, message.counter) == self.state.zxid:
            self.state.is_prefix = True
        if self._has(peer, message.counter):
            self._ack(peer, 0)

    def on_trunc(self, peer: ReplicaId, message: Trunc) -> None:
        """Drop the transactions that the leader certainly lacks, and report the new last zxid.

        A Trunc applies only if this history still ends at the zxid that the message names. Say that this replica has
        truncated to 5, and has since acknowledged the proposals 6 to 9. A late copy of the Trunc must not drop those.
        """
        state = self.state
        if (message.zxid_epoch, message.counter) == state.zxid:
            state.cut(state.log.agreeing(message.to, message.to_epoch))
        state.report(peer)

    def on_snap(self, peer: ReplicaId, message: Snap) -> None:
        """Report the last zxid again, as a sign of life. The engine fetches the snapshot by itself.

        The first report after the fetch gets a Diff.
        """
        self.state.report(peer)

    def on_new_leader(self, peer: ReplicaId, message: NewLeader) -> None:
        """Make the epoch the current one, if its whole initial history is here."""
        state = self.state
        if self._has(peer, message.counter):
            if not state.is_synced:
                state.save_synced()
            state.send((peer,), AckNewLeader(epoch=state.term, counter=state.log.last))

    def on_proposal(self, peer: ReplicaId, message: Proposal) -> None:
        """Append the next transaction.

        This history is a prefix of the leader's, so a proposal with a lower counter is a duplicate.
        """
        state = self.state
        if self._has(peer, message.counter - 1, is_entry=True):
            if message.counter > state.log.last:
                state.put(message.counter, Entry(message.zxid_epoch, message.payload))
            state.commit_upto(min(message.commit, state.log.last))
            self._ack(peer, message.round)

    def on_commit(self, peer: ReplicaId, message: Commit) -> None:
        """Handle a heartbeat, whose answer shows that the leader is still followed, or a new commit counter (round 0).

        `message.sent` reveals a lost proposal even if no later proposal arrives.
        """
        if self._has(peer, message.sent):
            self.state.commit_upto(min(message.commit, self.state.log.last))
            if message.round:
                self._ack(peer, message.round)

    def _has(self, leader: ReplicaId, counter: int, *, is_entry: bool = False) -> bool:
        """Return whether the history is the leader's up to `counter`. If not, ask for a synchronisation.

        Say that the old leader left x here as entry 9, and the new one has y there. If this replica did not wait for
        the leader's Diff, it would acknowledge entry 9 as a copy of y, and execute x. If it did not check `counter`, a
        lost proposal would make it acknowledge a history with a gap.
        """
        if self.state.is_prefix and counter <= self.state.log.last:
            return True
        if not is_entry or self.state.may_report_gap():
            self.state.report(leader)
        return False

    def _ack(self, leader: ReplicaId, round_: int) -> None:
        self.state.send((leader,), Ack(epoch=self.state.term, counter=self.state.log.last, round=round_))
