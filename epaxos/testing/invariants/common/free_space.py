"""While a disk is full, what clients write at its replica is refused for that reason. So may a read be, if it
would be logged. Neither is at any other time."""

from epaxos.storage.interface import FreeSpace
from epaxos.testing.checkers.record import Call, Incarnation, Record
from epaxos.testing.invariants.base import FinalState, Invariant


class RefusedForSpace(Invariant):
    """A disk of the simulator has room for everything, or for nothing."""

    name = "room"
    reason = "All disks fill up together, and a replica that waits for room serves no client."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._full: set[Incarnation] = set()
        self._hopeless: set[int] = set()
        """The numbers of the calls that found a full disk."""

    def measured(self, incarnation: Incarnation, free_space: FreeSpace) -> None:
        if free_space.disk_bytes:
            self._full.discard(incarnation)
        else:
            self._full.add(incarnation)

    def asked(self, call: Call) -> None:
        if call.incarnation in self._full:
            self._hopeless.add(call.number)

    def answered(self, call: Call) -> None:
        if call.number in self._hopeless and not call.form.pure:
            raise self.no(f"{call} was applied although the disk was full")

    def finished(self, final: FinalState) -> None:
        for call in self.record.calls:
            if call.refusal == "no_room" and call.number not in self._hopeless:
                raise self.no(f"{call} was refused although there was room")
