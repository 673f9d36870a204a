"""A read sees all that was decided before it was asked, also when it is not ordered itself (dissertation 6.4)."""

from epaxos.command import Payload
from epaxos.ids import Frontier, InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.interface import Order
from epaxos.protocols.leader.messages import ReadIndex, ReadIndexOK
from epaxos.testing.checkers.record import Call, Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class FreshReads(Invariant):
    """Applies if there is one order for everything, and finds an old read before any value shows it."""

    name = "fresh_reads"
    reason = "A leader that was deposed and does not know it yet answers with what used to be true."
    inside = True
    messages = (ReadIndex, ReadIndexOK)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._decided = 0
        self._lower_bounds: dict[int, int] = {}
        """Call -> what was decided anywhere when it was made."""
        self._requests: dict[tuple[ReplicaId, int, int], int] = {}
        """(replica, incarnation, number) of a request for an index -> what was decided anywhere when it was first sent.
        """

    def decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        if isinstance(order, int):
            self._decided = max(self._decided, order)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        """An index that is too old is wrong even if the replica that reads has executed more by then."""
        if isinstance(message, ReadIndex):
            self._requests.setdefault((incarnation.replica, message.incarnation, message.number), self._decided)
        elif isinstance(message, ReadIndexOK):
            for peer in peers:
                lower_bound = self._requests.get((peer, message.incarnation, message.number), 0)
                if message.index < lower_bound:
                    raise self.no(
                        f"{incarnation} lets replica {peer} read at {message.index}, "
                        f"and {lower_bound} was decided before"
                    )

    def asked(self, call: Call) -> None:
        self._lower_bounds[call.number] = self._decided

    def replied(self, call: Call, executed: Frontier) -> None:
        if self.record.engines is not None:
            return  # a local read lacks the decided writes that have executed nowhere. `unlogged_reads` judges it
        lower_bound = self._lower_bounds.get(call.number, 0)  # it may be older than the epoch
        if lower_bound and sum(executed.watermark) < lower_bound:
            raise self.no(
                f"{call} is answered at {sum(executed.watermark)}, and {lower_bound} was decided when it was made"
            )
