"""The one rule for replicas that differ: reject commands while both the state and the results are disputed.

Either difference alone may be harmless. Equal states may be saved as different bytes, as with `pickle`, and a result
may contain the reading of a clock. If both differ, the replicas give different answers from different data, and nothing
tells which of them is right.

So each voter announces the sum of its results' checksums from one checkpoint to the next (`apply/results.py`). A
replica is *in doubt* once its snapshot is disputed (`confirmation.py`) by a voter whose sum has differed too. It stays
so, also after a restart, until a majority has its state, or an operator has reset the states that differ.

A machine without `save` has no hash of its state. The sum over all its results stands in for that hash.
"""

from collections import deque
from typing import Final

from epaxos.engine.apply.results import Results
from epaxos.engine.epochs.history import EpochLog
from epaxos.engine.epochs.peer_states import Peers
from epaxos.engine.snapshot.confirmation import Confirmation
from epaxos.engine.snapshot.confirmation_records import Comparison
from epaxos.engine.snapshot.holders import NUMBERS_MAX, Holders
from epaxos.engine.snapshot.snapshots import Snapshots
from epaxos.ids import PeerId, ReplicaId
from epaxos.messages import MAX_U64, Kept, Summed

NO_SUM: Final = MAX_U64
_OF_STATES: Final = (
    "its state and its results differ from a voter's, and no majority agrees with it. Start any voter that is down. "
    "Otherwise remove the cause, stop all voters that you distrust, and then run `epaxos reset-state --force` at each"
)
_OF_RESULTS: Final = (
    "its results differ from a voter's, and no majority agrees with it. Start any voter that is down. Otherwise "
    "correct `apply`, and restart this replica, on a new database if it has one. If commands have named too few keys, "
    "replace this replica by a new member whose `source` you trust"
)


class Disputes:
    """Compares the sums of the voters with this replica's, and says whether it is in doubt."""

    def __init__(self, epoch_log: EpochLog, peers: Peers, confirmation: Confirmation, snapshots: Snapshots) -> None:
        self._epoch_log = epoch_log
        self._peers = peers
        self._confirmation = confirmation
        self._snapshots = snapshots
        self.own: deque[Summed] = deque(maxlen=NUMBERS_MAX)
        """The sums that this replica has announced for its last checkpoints."""
        self.unsent: deque[Summed] = deque(maxlen=NUMBERS_MAX)
        self.doubt = _OF_STATES if any(snapshots.check_of(each).is_in_doubt for each in snapshots.manifests) else ""
        """Why this replica is in doubt, with the remedy, or an empty text."""
        self.enter()

    def enter(self) -> None:
        """Begin the present epoch. Its voters announce their sums again."""
        epoch = self._epoch_log.current
        self._me = epoch.lane
        self._sums = Holders(epoch.lane, max(1, epoch.configuration.n))
        self._totals = Holders(epoch.lane, max(1, epoch.configuration.n))
        self._contradicted: dict[ReplicaId, int] = {}
        """For each voter whose sum has differed: the checkpoint at which that was last seen."""
        self._outvoted: set[ReplicaId] = set()
        self.unsent.extend(self.own)
        for each in self.own:
            self._count(self._me, each)

    def on_checkpoint(self, number: int, results: Results) -> None:
        """Record this replica's sums of checksums up to the checkpoint that has just executed."""
        found = (NO_SUM if each is None else each for each in results.end_interval())
        summed = Summed(number=number, interval=next(found), total=next(found))
        self.own.append(summed)
        self.unsent.append(summed)
        self.on_summed(self._peers.me, summed)

    def on_summed(self, replica: PeerId, summed: Summed) -> None:
        """Record the sums that this replica or a present voter has announced."""
        if replica != self._peers.me and replica not in self._peers.lanes:
            return
        self._count(self._peers.lanes.get(replica, self._me), summed)
        if self._snapshots.manifests:
            self.compare(is_withdrawal=False)
        else:
            self._compare_totals(summed.number)

    def _compare_totals(self, number: int) -> None:
        """A voter that a majority has outvoted runs on, and its later totals differ too. Those raise no doubt."""
        totals = self._totals
        if totals.is_agreed(number) and not totals.is_disputed():
            self._outvoted = set(totals.dissenters())
        is_in_doubt = totals.is_disputed() and not self._outvoted.issuperset(totals.dissenters())
        self.doubt = _OF_RESULTS if is_in_doubt else ""

    def _count(self, lane: ReplicaId | None, summed: Summed) -> None:
        for holders, digest in (self._sums, summed.interval), (self._totals, summed.total):
            if digest != NO_SUM:
                holders.on_held(lane, Kept(number=summed.number, digest=digest, deleted=0))
        if self._sums.differing(summed.number):
            self._contradicted |= dict.fromkeys(self._sums.dissenters(), summed.number)

    def compare(self, *, is_withdrawal: bool) -> None:
        """Decide and store whether this replica is in doubt. Call it after `Confirmation.compare`, with its argument.

        A doubt does not end merely because no other state is known. After a restart, this replica knows of no other
        state until its peers have announced theirs again.
        """
        snapshots = self._snapshots
        if (newest := snapshots.manifest) is None:
            return
        is_agreed = {
            each.number: snapshots.check_of(each).comparison is Comparison.AGREED for each in snapshots.manifests
        }
        if self._confirmation.is_disputed(newest):
            agreed = max(filter(is_agreed.__getitem__, is_agreed), default=0)
            if any(self._contradicted.get(lane, 0) > agreed for lane in self._confirmation.holders.dissenters()):
                self.doubt = _OF_STATES
        elif is_withdrawal or (is_agreed[newest.number] and not snapshots.is_writing):
            self.doubt = ""
        for each in snapshots.manifests:
            snapshots.record_check(each, snapshots.check_of(each)._replace(is_in_doubt=bool(self.doubt)))
