"""Discovery and synchronisation end before the broadcast begins."""

from collections import defaultdict

from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.protocols.zab.messages import AckEpoch, AckNewLeader, NewLeader, Proposal
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant
from epaxos.testing.invariants.leader.promises import KeptPromises, WholeHistory


class AcceptedEpochs(KeptPromises):
    """AckEpoch is the promise."""

    messages = (AckEpoch,)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        assert isinstance(message, AckEpoch)
        self.promises(incarnation, message.epoch)


class CurrentEpochs(WholeHistory):
    """History, current epoch, AckNewLeader: in this order (ZOOKEEPER-4643, ZOOKEEPER-4646)."""

    messages = (NewLeader, AckNewLeader)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, NewLeader):
            self.inherited[message.epoch] = message.counter
        elif isinstance(message, AckNewLeader):
            self.says_synced(incarnation, message.epoch)


class PrimaryOrder(Invariant):
    """A leader's own proposals follow the commit of its whole initial history."""

    name = "primary_order"
    reason = "Zab promises that a primary has delivered all that earlier ones broadcast before it broadcasts."
    inside = True
    messages = (NewLeader, AckNewLeader, Proposal)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._inherited: dict[int, int] = defaultdict(int)
        self._synced: dict[int, set[ReplicaId]] = defaultdict(set)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, NewLeader):
            self._inherited[message.epoch] = message.counter
        elif isinstance(message, AckNewLeader):
            self._synced[message.epoch].add(incarnation.replica)
        elif isinstance(message, Proposal) and message.zxid_epoch == message.epoch:
            is_synced = 2 * (len(self._synced[message.epoch]) + 1) > len(self.record.replicas())
            if not is_synced or message.commit < self._inherited[message.epoch]:
                raise self.no(f"{incarnation} sends {message} before its initial history is committed")
