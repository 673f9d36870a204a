"""Agreement on snapshots: whether enough voters have one, and whether their states are equal.

A snapshot is the state after a *checkpoint*, a point in the order at which all replicas must be equal. Each voter
announces the number and the hash of its newest one. From those, a snapshot of this replica becomes

- *confirmed* once a majority has it, or a later one. It may then replace the log, here and at a peer;
- *agreed* once a majority has reported the same hash;
- *disputed* while a voter has reported another hash, and no majority this one.

`Checkpoints` passes in the announcements, and `Snapshots` stores the results.
"""

from __future__ import annotations

from epaxos.engine.epochs.history import EpochLog
from epaxos.engine.epochs.peers import Peers
from epaxos.engine.snapshot.holders import SnapshotHolders
from epaxos.engine.snapshot.store import Head, Snapshots
from epaxos.engine.snapshot.verdicts import Comparison
from epaxos.ids import PeerId
from epaxos.messages import Kept
from epaxos.quorums import quorums


class Agreement:
    """Counts the announcements of the voters, and says which snapshot of this replica others may rely on."""

    def __init__(self, epoch_log: EpochLog, peers: Peers, snapshots: Snapshots) -> None:
        self._epoch_log = epoch_log
        self._peers = peers
        self._snapshots = snapshots
        self._held: dict[PeerId, int] = {}
        """Replica -> the checkpoint of the newest snapshot that it has announced, in any epoch."""
        self.enter()

    def enter(self) -> None:
        """Begin the present epoch. Its voters announce their snapshots again."""
        epoch = self._epoch_log.current
        self._me, self._n = epoch.lane, max(1, epoch.configuration.n)
        self.holders = SnapshotHolders(self._me, self._n)

    def on_held(self, replica: PeerId, held: Kept) -> bool:
        """Record an announcement. Return whether it is of this replica or of a present voter."""
        self._held[replica] = max(self._held.get(replica, 0), held.number)
        if replica != self._peers.me and replica not in self._peers.lanes:
            return False
        self.holders.on_held(self._peers.lanes.get(replica, self._me), held)
        return True

    def compare(self, *, is_withdrawal: bool) -> None:
        """Store how this replica's hashes compare with the voters'. Only a majority or a reset ends a dispute.

        Say that A and B have reported different hashes, and A restarts. Until B announces again, A knows of no other
        hash. That must not make its snapshot count as undisputed.
        """
        for head in self._snapshots.heads:
            verdict = self._snapshots.verdict(head)
            if verdict.comparison is Comparison.AGREED or self.holders.is_agreed(head.number):
                found = Comparison.AGREED
            elif self.holders.differing(head.number):
                found = Comparison.DISPUTED
            else:
                found = Comparison.OPEN if is_withdrawal else verdict.comparison
            self._snapshots.judge(head, verdict._replace(comparison=found))

    def confirmed(self) -> Head | None:
        """Return the newest snapshot that may replace the log, here and at a peer.

        A voter that installs a snapshot drops its votes on the instances in it. Say that only A, one of five voters,
        has the snapshot, and C installs it. C's vote for a write in it is gone, and may have been the only one that a
        recovery would find. Once a majority has the snapshot, such a recovery cannot undo the write: every quorum
        includes a replica with the state, which votes on those instances no more (S58).
        """
        for head in reversed(self._snapshots.heads):
            if self._snapshots.verdict(head).is_confirmed or self._is_held(head):
                self.confirm(head)
                return head
        return None

    @property
    def held(self) -> int:
        """The newest checkpoint whose snapshot `confirmed` would return, or 0. Asking changes nothing."""
        heads = self._snapshots.heads
        held = (each for each in heads if self._snapshots.verdict(each).is_confirmed or self._is_held(each))
        return max((each.number for each in held), default=0)

    def confirm(self, head: Head) -> None:
        """Store that enough voters have had this snapshot. That stays true if they die."""
        self._snapshots.judge(head, self._snapshots.verdict(head)._replace(is_confirmed=True))

    def _is_held(self, head: Head) -> bool:
        """True if enough voters hold this snapshot or a later one (`SnapshotHolders.common`), even of a past epoch.

        Only the voters of its own epoch count. Say that A, B and C were the voters, and D and E have joined since.
        Copies at D and E say nothing about a recovery in the old epoch, which asks only A, B and C. A voter that
        installs the snapshot may go on to vote there, without its votes on the instances in it (S58).
        """
        if self._epoch_log.is_present(head.positions[-1]):
            return head.number <= self.holders.common()
        voters = self._peers.voters_of(self._epoch_log.at(head.positions[-1].sccs).configuration)
        holders = sum(voter == self._peers.me or self._held.get(voter, 0) >= head.number for voter in voters)
        is_disputed = self.holders.is_disputed() or self._snapshots.verdict(head).comparison is Comparison.DISPUTED
        return holders >= (len(voters) if is_disputed else quorums(len(voters)).majority)

    def confirmed_with(self, peer: PeerId) -> Head | None:
        """Return the newest snapshot that a majority holds once this voter has a copy, or else the confirmed one.

        Say that only A has snapshot 7, B is down, and C runs a release that cannot execute a call before it. C takes no
        snapshot of its own, so a majority would never come. With C's copy there is one. That is safe, since C drops its
        votes in the very write that gives it the state, and so every recovery still meets a replica with the state
        (S58). A disputed snapshot is not handed out so: if it is the damaged one, the copy would give it a majority.
        """
        head, lane = self._snapshots.head, self._peers.lanes.get(peer)
        if head is None or lane is None or not self._epoch_log.is_present(head.positions[-1]):
            return self.confirmed()
        holders = sum(number >= head.number or at == lane for at, number in enumerate(self.holders.numbers))
        is_disputed = self.holders.is_disputed() or self._snapshots.verdict(head).comparison is Comparison.DISPUTED
        return head if holders >= quorums(self._n).majority and not is_disputed else self.confirmed()

    def agreed(self) -> Head | None:
        """Return the confirmed snapshot if a majority has reported its hash.

        A learner copies no other. Say that A's state is damaged, and the learner D copies it. After D's promotion, A
        and D could be a majority for the wrong hash, and a healthy replica would stop as diverged.
        """
        head = self.confirmed()
        if head is None:
            return None
        return head if self._snapshots.verdict(head).comparison is Comparison.AGREED else None
