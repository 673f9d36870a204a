"""Decisions and messages rest on durable records. Subclasses read the records of their protocols."""

from collections.abc import Sequence

from epaxos.command import Payload
from epaxos.ids import InstanceId
from epaxos.protocols.interface import LogView, Order
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class OnDisks(Invariant):
    """Read the durable records of every replica when an id is decided for the first time.

    So a vote that was counted or sent too early shows at once. No power cut has to come at the right moment.
    """

    name = "on_disks"
    reason = "A decision that too few disks hold can be lost in a power cut after a client was told of it."
    inside = True

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._checked: set[InstanceId] = set()

    def decided(self, incarnation: Incarnation, id_: InstanceId, payload: Payload, order: Order) -> None:
        if id_ in self._checked:
            return
        self._checked.add(id_)
        disks = [replica.disk for replica in self.record.replicas()]
        if disks and (lacks := self.lacks(disks, id_, payload, order)):
            raise self.no(f"{incarnation} decides {id_} as {payload} at {order}, and {lacks}")

    def lacks(self, disks: Sequence[LogView], id_: InstanceId, payload: Payload, order: Order) -> str | None:
        """Return what the disks lack for this decision, or None."""
        raise NotImplementedError


class DurableMessages(Invariant):
    """Read the record that a message rests on. No power cut has to show that it was missing."""

    name = "durable_words"
    reason = "A replica that forgets in a power cut what it told others can contradict it afterwards."
    inside = True
