"""The leader of Zab: it synchronises followers by DIFF, TRUNC and SNAP, and then broadcasts.

An *epoch* is a term, a *history* is a log, and a *zxid* is the epoch and the index (`counter`) of an entry. A follower
*reports* its last zxid. It gets the entries after that (Diff), is told to drop entries that the leader lacks (Trunc),
or needs a snapshot (Snap). Until the follower acknowledges a Diff, the leader is *searching* for the point where the
histories agree. Meanwhile the leader sends no proposals, since the follower would refuse them. The *initial history* is
the history with which this epoch began. A follower that has it is *synced*.

Primary order: a leader proposes nothing before a majority has its initial history, which commits that history. Its own
proposals then commit in the order of their counters. The engine keeps the commands of one client in FIFO order.

No message waits for the leader's disk (`NOTHING`). The epoch was durable before it began to lead, and it counts its own
copy only once that is durable.
"""

from epaxos.command import Payload
from epaxos.ids import ReplicaId
from epaxos.protocols.interface import NOTHING
from epaxos.protocols.leader.entries import Entry
from epaxos.protocols.leader.synced_log import HistoryLeadership
from epaxos.protocols.zab.messages import (
    Ack,
    AckEpoch,
    AckNewLeader,
    Commit,
    Diff,
    NewEpoch,
    NewLeader,
    Proposal,
    Snap,
    Trunc,
)
from epaxos.protocols.zab.state import State


class Lead(HistoryLeadership):
    """The leader's role in Zab: it synchronises each follower, sends proposals, and counts acknowledgements."""

    state: State

    def __init__(self, state: State) -> None:
        super().__init__(state)
        self._waiting: list[Payload] = []
        """The batches that arrived before a majority was synced. The list is bounded, since each replica limits its
        open batches."""

    # -- synchronisation

    def _take_over(self) -> None:
        """Answer the reports that came with the election. The other followers are asked with the next heartbeat."""
        state = self.state
        self._waiting = []
        for progress in self.progress.values():
            progress.searching = True
        reports, state.reports = state.reports, {}
        for peer, report in reports.items():
            self.on_ack_epoch(peer, report)

    def on_ack_epoch(self, peer: ReplicaId, message: AckEpoch) -> None:
        """Synchronise a follower.

        Say that proposal 5 is lost. Each heartbeat that is in flight makes the follower report 4 again. So a repeated
        report is ignored, and the proposals are resent only once the follower has answered the Diff. Otherwise every
        report would make the leader send all proposals from 5 on once more.

        No proposal is in flight at a follower's first report. If that report fits the leader's history, the proposals
        follow at once, to save a round trip.
        """
        state = self.state
        log = state.log
        progress = self._on_reply(peer)
        before = state.reports.get(peer)
        state.reports[peer] = message
        if progress.searching and message == before:
            return
        progress.rewind(log.agreeing(message.counter, message.zxid_epoch) + 1)
        self._synchronise(peer)
        if before is None and log.holds(message.counter, message.zxid_epoch):
            progress.searching = False
            self._pump(peer)

    def _synchronise(self, peer: ReplicaId) -> None:
        """Answer the follower's last report with Diff, Trunc or Snap. Without a report, send NewEpoch again.

        Diff needs the whole zxid to match. Say that the follower ends with x as entry 9 of epoch 1, and this history
        has y as entry 9 of epoch 2. If the counter were enough, the follower would keep x and execute it.

        Trunc names the leader's last entry whose counter and epoch are both at most those of the follower's zxid. If
        all such entries are compacted, the leader cannot send what follows them, and the follower needs a snapshot.
        """
        state = self.state
        log = state.log
        epoch = state.term
        report = state.reports.get(peer)
        if report is None:
            state.send((peer,), NewEpoch(epoch=epoch), NOTHING)
            return
        zxid_epoch, counter = report.zxid_epoch, report.counter
        to = log.agreeing(counter, zxid_epoch)
        if log.holds(counter, zxid_epoch):
            state.send((peer,), Diff(epoch=epoch, zxid_epoch=zxid_epoch, counter=counter), NOTHING)
            self._new_leader((peer,), counter)
        elif to <= counter and log.term(to) <= zxid_epoch:
            trunc = Trunc(epoch=epoch, zxid_epoch=zxid_epoch, counter=counter, to_epoch=log.term(to), to=to)
            state.send((peer,), trunc, NOTHING)
        else:
            state.send((peer,), Snap(epoch=epoch, counter=log.base), NOTHING)

    def _new_leader(self, peers: tuple[ReplicaId, ...], sent: int) -> None:
        """Ask unsynced followers to acknowledge the initial history. Until they do, their copies commit nothing.

        NewLeader waits until the whole initial history was sent. Otherwise the follower would take the rest for lost,
        and report again.
        """
        state = self.state
        if sent >= state.inherited:
            state.send(self._unsynced(peers), NewLeader(epoch=state.term, counter=state.inherited), NOTHING)

    def on_ack_new_leader(self, peer: ReplicaId, message: AckNewLeader) -> None:
        """Count a synced follower. With a majority the broadcast begins."""
        self.synced.add(peer)
        self._acknowledged(peer, message.counter, 0, counts=True)
        waiting, self._waiting = self._waiting, []
        for payload in waiting:
            self._append(payload)

    # -- broadcast

    def _append(self, payload: Payload) -> None:
        if len(self.synced) + 1 >= self.state.quorum:
            super()._append(payload)
        else:
            self._waiting.append(payload)

    def _transmit(self, peers: tuple[ReplicaId, ...], prev: int, entry: Entry | None, round_: int) -> None:
        """Send a proposal, or else the commit counter. NewLeader follows the last entry of the initial history.

        Diff, Trunc, Snap and NewLeader may be lost, so each heartbeat repeats the one that a follower waits for. Round
        0 is not a heartbeat: it only announces a commit.
        """
        state = self.state
        epoch = state.term
        commit = state.commit
        if entry is not None:
            proposal = Proposal(
                epoch=epoch, zxid_epoch=entry.term, counter=prev + 1, payload=entry.payload, commit=commit, round=round_
            )
            state.send(peers, proposal, NOTHING)
            if entry.term < epoch:
                self._new_leader(peers, prev + 1)
            return
        flowing = tuple(peer for peer in peers if not self.progress[peer].searching)
        for peer in peers:
            if peer not in flowing:
                self._synchronise(peer)
        if round_:
            self._new_leader(flowing, prev)
        state.send(flowing, Commit(epoch=epoch, sent=prev, commit=commit, round=round_), NOTHING)

    def on_ack(self, peer: ReplicaId, message: Ack) -> None:
        """Record an acknowledgement. Before AckNewLeader it only serves flow control.

        An election prefers the history that is synced with the latest epoch. Say that B's copy helped to commit a write
        in epoch 3 while B was last synced with epoch 1. Once this leader has died, A's history of epoch 2 would win
        against B's, without the write.
        """
        self._acknowledged(peer, message.counter, message.round, counts=peer in self.synced)

    def digest(self) -> tuple[object, ...]:
        return (super().digest(), len(self._waiting))
