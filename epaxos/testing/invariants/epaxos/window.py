"""A coordinator has at most `limits.window` commands in flight (I19)."""

from collections import defaultdict

from epaxos.ids import Frontier, InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.epaxos.messages import PreAccept
from epaxos.protocols.execution.interface import SccIds
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class Window(Invariant):
    """Of the ids that it sent in any incarnation, at most `record.window` have not executed there."""

    name = "window"
    reason = "Only so is every closure finite: otherwise a command may wait for ever for those that come after it."
    inside = True
    messages = (PreAccept,)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._in_flight: dict[ReplicaId, set[InstanceId]] = defaultdict(set)
        self._ran: set[tuple[ReplicaId, InstanceId]] = set()

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, PreAccept) and (incarnation.replica, message.id) not in self._ran:
            in_flight = self._in_flight[incarnation.replica]
            in_flight.add(message.id)
            if len(in_flight) > self.record.window:
                raise self.no(
                    f"{incarnation} sends {message.id}, and of its own {sorted(in_flight)} have not run there"
                )

    def resumed(self, incarnation: Incarnation, executed: Frontier) -> None:
        ran = {id_ for id_ in self._in_flight[incarnation.replica] if id_ in executed}
        self._ran.update((incarnation.replica, id_) for id_ in ran)
        self._in_flight[incarnation.replica] -= ran

    def executed(self, incarnation: Incarnation, scc: SccIds) -> None:
        for id_ in scc:
            if id_.lane == incarnation.replica:
                self._ran.add((incarnation.replica, id_))
                self._in_flight[incarnation.replica].discard(id_)
