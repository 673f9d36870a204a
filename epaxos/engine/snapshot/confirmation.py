"""The confirmation of snapshots: whether enough voters have one, and whether their states are equal.

A snapshot is the state after a *checkpoint*, a point in the order at which all replicas must be equal. Each voter
announces the number and the hash of its newest one. From those, a snapshot of this replica becomes

- *confirmed* once a majority has it, or a later one. It may then replace the log, here and at a peer;
- *agreed* once a majority has reported the same hash;
- *disputed* while a voter has reported another hash, and no majority has reported this replica's hash.

`Checkpoints` passes in the announcements, and `Snapshots` stores the results.
"""

from epaxos.engine.epochs.history import EpochLog
from epaxos.engine.epochs.peer_states import Peers
from epaxos.engine.snapshot.confirmation_records import Comparison
from epaxos.engine.snapshot.holders import Holders
from epaxos.engine.snapshot.snapshots import SnapshotManifest, Snapshots
from epaxos.ids import PeerId
from epaxos.messages import Kept
from epaxos.quorums import meet_every_quorum, quorums


class Confirmation:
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
        self._me = epoch.lane
        self._n = max(1, epoch.configuration.n)
        self.holders = Holders(self._me, self._n)

    def on_held(self, replica: PeerId, held: Kept) -> bool:
        """Record an announcement. Return True if it comes from this replica or from a present voter."""
        self._held[replica] = max(self._held.get(replica, 0), held.number)
        if replica != self._peers.me and replica not in self._peers.lanes:
            return False
        self.holders.on_held(self._peers.lanes.get(replica, self._me), held)
        return True

    def peers_with(self, number: int) -> list[PeerId]:
        """Return the peers that have announced the snapshot of this checkpoint or a later one, in any epoch."""
        return [peer for peer, held in sorted(self._held.items()) if held >= number and peer != self._peers.me]

    def compare(self, *, is_withdrawal: bool) -> None:
        """Store how this replica's hashes compare with those of the voters.

        A dispute ends only when a majority reports this replica's hash, or when an operator resets a voter's state.

        Say that A and B have reported different hashes, and A restarts. Until B announces again, A knows of no other
        hash. A's snapshot must still count as disputed. `is_withdrawal` says that a voter's state was reset: its hashes
        are void, so a dispute that rested on them ends.
        """
        for manifest in self._snapshots.manifests:
            check = self._snapshots.check_of(manifest)
            if check.comparison is Comparison.AGREED or self.holders.is_agreed(manifest.number):
                found = Comparison.AGREED
            elif self.holders.differing(manifest.number):
                found = Comparison.DISPUTED
            else:
                found = Comparison.OPEN if is_withdrawal else check.comparison
            self._snapshots.record_check(manifest, check._replace(comparison=found))

    def confirmed(self) -> SnapshotManifest | None:
        """Return the newest snapshot that may replace the log, here and at a peer.

        A voter that installs a snapshot drops its votes on the instances in it. Say that only A, one of five voters,
        has the snapshot, and C installs it. C's vote for a write in it is gone, and may have been the only one that a
        recovery would find. Once a majority has the snapshot, such a recovery cannot undo the write. Every quorum then
        includes a replica that has the snapshot's state, and that replica no longer votes on those instances (S58).
        """
        for manifest in reversed(self._snapshots.manifests):
            if self._snapshots.check_of(manifest).is_confirmed or self._is_held(manifest):
                self.confirm(manifest)
                return manifest
        return None

    @property
    def held(self) -> int:
        """The number of the checkpoint whose snapshot `confirmed` would return, or 0.

        Unlike `confirmed`, this stores nothing.
        """
        manifests = self._snapshots.manifests
        held = (each for each in manifests if self._snapshots.check_of(each).is_confirmed or self._is_held(each))
        return max((each.number for each in held), default=0)

    @property
    def short_of_copies(self) -> int:
        """The number of the newest snapshot if it cannot replace the log until more voters have one, and otherwise 0.

        That can hold for a confirmed snapshot, after a restart: a voter that is down does not announce its copy again.
        It does not hold for a disputed one, which further snapshots do not help.
        """
        newest = self._snapshots.manifest
        if newest is None or self.is_disputed(newest):
            return 0
        return newest.number if newest.number > min(self.held, self.holders.common()) else 0

    def confirm(self, manifest: SnapshotManifest) -> None:
        """Store that enough voters have had this snapshot. That stays true if they die."""
        self._snapshots.record_check(manifest, self._snapshots.check_of(manifest)._replace(is_confirmed=True))

    def _is_held(self, manifest: SnapshotManifest) -> bool:
        """True if enough voters hold this snapshot or a later one (`Holders.common`), even of a past epoch.

        Only the voters of the snapshot's epoch count. Say that A, B and C were the voters, and D and E have joined
        since. Copies at D and E say nothing about a recovery in the old epoch, which asks only A, B and C. If C
        installs the snapshot, it drops its votes on the instances in it, and may still take part in such a recovery
        (S58).

        A disputed snapshot needs all of those voters. A voter that was down must compute the state from the log, and so
        break the tie. If it copied the damaged state instead, that state would have a majority.
        """
        if self._epoch_log.is_present(manifest.positions[-1]):
            return manifest.number <= self.holders.common()
        voters = self._peers.voters_of(self._epoch_log.at(manifest.positions[-1].sccs).configuration)
        copies = sum(voter == self._peers.me or self._held.get(voter, 0) >= manifest.number for voter in voters)
        is_disputed = self.is_disputed(manifest)
        return copies >= (len(voters) if is_disputed else quorums(len(voters)).majority)

    def confirmed_with(self, peer: PeerId) -> SnapshotManifest | None:
        """Return the newest snapshot if a copy at `peer` would put it into every quorum, or else the confirmed one.

        Say that only A has snapshot 7, B is down, and C runs a release that cannot execute one of the commands before
        checkpoint 7. C then takes no snapshot of its own, so snapshot 7 would never have a majority. It has one if A
        sends C a copy. That is safe, since C drops its votes in the same disk write that gives it the state. So every
        recovery still meets a replica with the state (S58).

        Half of an even number of voters do as well, since a quorum leaves out fewer. A deploy at four voters needs
        that: the three with the new release may all lack a state.

        A disputed snapshot is not handed out in this way: if it is the damaged one, the copy would give it a majority.
        """
        # Only a voter of the snapshot's own epoch adds to its majority. `lanes` has the present voters, so the snapshot
        # must be of the present epoch.
        manifest = self._snapshots.manifest
        lane = self._peers.lanes.get(peer)
        if manifest is None or lane is None or not self._epoch_log.is_present(manifest.positions[-1]):
            return self.confirmed()
        copies = sum(number >= manifest.number or at == lane for at, number in enumerate(self.holders.numbers))
        is_disputed = self.is_disputed(manifest)
        return manifest if meet_every_quorum(copies, self._n) and not is_disputed else self.confirmed()

    def is_disputed(self, manifest: SnapshotManifest) -> bool:
        """True if this replica's state has differed from a voter's, and no majority has settled that."""
        return self.holders.is_disputed() or self._snapshots.check_of(manifest).comparison is Comparison.DISPUTED

    def agreed(self) -> SnapshotManifest | None:
        """Return the confirmed snapshot if a majority has reported its hash.

        A learner copies only such a snapshot. Say that A's state is damaged, and the learner D copies it. After D's
        promotion, A and D could be a majority for the wrong hash, and a healthy replica would stop as diverged.
        """
        manifest = self.confirmed()
        if manifest is None:
            return None
        return manifest if self._snapshots.check_of(manifest).comparison is Comparison.AGREED else None
