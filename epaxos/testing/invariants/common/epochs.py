"""All replicas end an epoch at the same place, and can continue from the snapshot of any other."""

from collections import defaultdict
from string import ascii_uppercase

from epaxos.command import Batch, Payload
from epaxos.engine.core import Engine
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.epochs.history import stored_configuration
from epaxos.engine.epochs.position import is_checkpoint, low_watermark_of
from epaxos.engine.snapshot.confirmation_records import CHECKS, read_checks
from epaxos.engine.snapshot.snapshots import read_manifests
from epaxos.ids import BatchNumber, InstanceId, ReplicaId, Vector, covers
from epaxos.messages import Kept, Part
from epaxos.protocols.execution.interface import SccIds
from epaxos.protocols.interface import Order
from epaxos.protocols.registry import spec_of
from epaxos.quorums import quorums
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class OneCut(Invariant):
    """Every replica enters an epoch with the same configuration, after the same batches."""

    name = "one_cut"
    reason = "A batch that only some replicas apply before the Stop is lost at the others, or applied twice."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._cuts: dict[int, tuple[Configuration, set[BatchNumber], Incarnation]] = {}

    def entered(self, incarnation: Incarnation, configuration: Configuration, batches: int) -> None:
        names = {applied.batch.name for applied in self.record.logs[incarnation][:batches]}
        theirs, cut, where = self._cuts.setdefault(configuration.epoch, (configuration, names, incarnation))
        if theirs != configuration:
            raise self.no(f"{incarnation} enters {configuration}, and {where} {theirs}")
        if cut != names:
            raise self.no(f"{incarnation} and {where} enter epoch {theirs.epoch}, only one after {sorted(cut ^ names)}")


class DurableEntry(Invariant):
    """A replica enters only an epoch in which it would restart."""

    name = "durable_entry"
    reason = "The old voters are switched off once the new ones have entered, and nothing else has the Stop then."
    inside = True

    def entered(self, incarnation: Incarnation, configuration: Configuration, batches: int) -> None:
        if stored_configuration(self.record.disks()[incarnation.replica]) != configuration:
            raise self.no(f"{incarnation} enters epoch {configuration.epoch}, which its disk does not have")


class FitQuorum(Invariant):
    """A change that was checked takes effect only if a quorum of its voters has been heard since it was asked for.

    Each of them had a state then, and was in the epoch that the change ends.
    """

    name = "fit_quorum"
    reason = "An epoch serves only once a quorum has entered it, and nothing can undo its Stop."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._requests: dict[str, tuple[Incarnation, int, set[ReplicaId]]] = {}
        """By the cluster id that marks a change: its proposer, the epoch that it ends, and its unproven voters."""

    def requested(self, incarnation: Incarnation, following: Configuration, voters: set[ReplicaId]) -> None:
        self._requests[following.cluster_id] = incarnation, following.epoch - 1, voters - {incarnation.replica}

    def reported(self, incarnation: Incarnation, peer: ReplicaId, engine: Engine) -> None:
        if engine.configuration is not None and not engine.checkpoints.needs_snapshot:
            for proposer, epoch, unproven in self._requests.values():
                if proposer == incarnation and engine.epoch >= epoch:
                    unproven.discard(peer)

    def entered(self, incarnation: Incarnation, configuration: Configuration, batches: int) -> None:
        if configuration.cluster_id in self._requests:
            proposer, _, unproven = self._requests.pop(configuration.cluster_id)
            sizes = spec_of(configuration.protocol).quorums(configuration.n, configuration.options)
            if configuration.n - len(unproven) < sizes.election:
                raise self.no(f"{proposer} proposed {configuration.names}, with replicas {sorted(unproven)} unfit")


class UnderTheLowWatermark(Invariant):
    """Every batch that executes before the SCC of a checkpoint is under its low watermark (`position.executed_at`)."""

    name = "under_the_floor"
    reason = "A voter that continues from a learner's snapshot would execute any other batch a second time."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._batches: set[InstanceId] = set()
        self._checkpoints: dict[InstanceId, Vector] = {}
        self._low_watermarks: dict[InstanceId, Order] = {}
        self._since: dict[Incarnation, list[InstanceId]] = defaultdict(list)

    def decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        if isinstance(payload, Batch) and isinstance(order, tuple):
            self._batches.add(id_)
            if payload.engine_entries and is_checkpoint(payload):
                self._checkpoints[id_] = order

    def executed(self, incarnation: Incarnation, scc: SccIds) -> None:
        for id_ in reversed(scc):
            if id_ in self._checkpoints:
                before = next(reversed(self._low_watermarks.values()), None)
                low_watermark = self._low_watermarks.setdefault(id_, low_watermark_of(self._checkpoints[id_], before))
                assert isinstance(low_watermark, tuple)
                for earlier in self._since.pop(incarnation, ()):
                    if earlier in self._batches and not covers(low_watermark, earlier):
                        raise self.no(
                            f"{incarnation} executes {earlier} before checkpoint {id_} "
                            f"with the low watermark {low_watermark}"
                        )
                break
        self._since[incarnation] += scc


class ConfirmedOffers(Invariant):
    """A snapshot is offered only after a majority of its own epoch's voters has held it, or a later one.

    A replica with damage may count the copy of the voter that asks.

    An offer that comes too early is rare. So a check that would allow one is judged too, as soon as a disk has it.
    """

    name = "confirmed_offers"
    reason = "A voter that installs it forgets decisions, which a recovery in that epoch must still meet elsewhere."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._held: dict[str, int] = defaultdict(int)
        """The letter of a replica -> its newest snapshot."""
        self._sizes: set[int] = set()
        """The numbers of voters of the later epochs."""
        self._damaged: set[ReplicaId] = set()

    def spoiled(self, replica: ReplicaId, key: bytes) -> None:
        self._damaged.add(replica)

    def entered(self, incarnation: Incarnation, configuration: Configuration, batches: int) -> None:
        self._sizes.add(configuration.n)

    def shared(self, incarnation: Incarnation, message: Kept | Part) -> None:
        name = ascii_uppercase[incarnation.replica]
        self._held[name] = max(self._held[name], message.number)
        if isinstance(message, Part) and not message.part and (found := read_manifests(message.data)[0].configuration):
            holders = [each for each in found.names if self._held[each] >= message.number]
            if len(holders) + (incarnation.replica in self._damaged) < quorums(found.n).majority:
                raise self.no(
                    f"{incarnation} offers snapshot {message.number} of epoch {found.epoch}, held only by {holders}"
                )
        if isinstance(message, Kept) and (initial_members := len(self.record.replicas())):
            # A replica that crashes right after it has stored an epoch starts there, without `entered`.
            if stored := stored_configuration(self.record.disks()[incarnation.replica]):
                self._sizes.add(stored.n)
            self._judge_checks(incarnation, quorums(min((initial_members, *self._sizes))).majority)

    def _judge_checks(self, incarnation: Incarnation, majority: int) -> None:
        """A check does not name its epoch, so `majority` is the smallest of any."""
        for (number, _), check in read_checks(self.record.disks()[incarnation.replica].get(CHECKS)).items():
            holders = sum(held >= number for held in self._held.values())
            if check.is_confirmed and holders < majority:
                raise self.no(f"{incarnation} takes snapshot {number} for confirmed, which only {holders} have held")
