"""Each command runs under one version of the machine, at all replicas and in every replay."""

from epaxos.command import HEADER, Batch, Command
from epaxos.ids import BatchNumber
from epaxos.packing import unpack_commands
from epaxos.testing.checkers.record import Call, Incarnation, Record
from epaxos.testing.invariants.base import Invariant


class OneVersion(Invariant):
    """And once a client has an answer under a version, no later command runs under an earlier one, not even a read."""

    name = "one_version"
    reason = "Versions give different results, so replicas would diverge, and a restart would change an answered call."

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._logged: dict[BatchNumber, tuple[int, Incarnation]] = {}
        self._ran: dict[Command, int] = {}
        self._first: dict[int, Call] = {}
        """The first call that was answered under each version."""

    def ran(self, incarnation: Incarnation, batch: Batch, version: int) -> None:
        self._ran.update(dict.fromkeys(unpack_commands(batch.data, HEADER.size), version))
        if batch.name in self.record.ordered:
            elsewhere, where = self._logged.setdefault(batch.name, (version, incarnation))
            if version != elsewhere:
                raise self.no(f"{batch} runs under version {version} in {incarnation}, but {elsewhere} in {where}")

    def answered(self, call: Call) -> None:
        if (version := self._ran.get(call.form.command)) is None:
            return
        self._first.setdefault(version, call)
        for later, first in self._first.items():
            if later > version and first.returned is not None and first.returned < call.invoked:
                raise self.no(f"{call} ran under version {version}, after {first} was answered under {later}")
