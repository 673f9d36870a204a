"""View changes, state transfers and recoveries lose no operation."""

from collections import defaultdict

from epaxos.ids import ReplicaId
from epaxos.messages import Message
from epaxos.protocols.leader.entries import load_base, load_entry
from epaxos.protocols.leader.view import Holds, Leads
from epaxos.protocols.vr.messages import (
    DoViewChange,
    GetLog,
    GetState,
    PrepareOK,
    Recovery,
    RecoveryResponse,
    StartView,
    StartViewChange,
)
from epaxos.testing.checkers.record import Incarnation, Record
from epaxos.testing.invariants.base import Invariant
from epaxos.testing.invariants.leader.promises import KeptPromises, WholeHistory


class LeftViews(KeptPromises):
    """DoViewChange is the promise."""

    messages = (DoViewChange,)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        assert isinstance(message, DoViewChange)
        self.promises(incarnation, message.view)


class NormalViews(WholeHistory):
    """PrepareOK says that a backup is normal."""

    messages = (StartView, PrepareOK)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, StartView):
            self.inherited.setdefault(message.view, message.op)
        elif isinstance(message, PrepareOK):
            self.says_synced(incarnation, message.view)


class UncutLogs(Invariant):
    """A replica that asks for operations still has the committed ones that it has acknowledged."""

    name = "uncut_logs"
    reason = "A view change during the transfer may find no other copy of them."
    inside = True
    messages = (PrepareOK, GetState, GetLog)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._commits: dict[int, int] = defaultdict(int)
        self._acknowledged: dict[ReplicaId, PrepareOK] = {}

    def leads(self, incarnation: Incarnation, note: Leads) -> None:
        self._commits[note.term] = max(self._commits[note.term], note.commits)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, PrepareOK):
            self._acknowledged[incarnation.replica] = message
        elif (last := self._acknowledged.get(incarnation.replica)) and (replicas := self.record.replicas()):
            disk, op = replicas[incarnation.replica].disk, min(last.op, self._commits[last.view])
            if op > load_base(disk).behind and load_entry(disk, op) is None:
                raise self.no(f"{incarnation} sends {message}, and has dropped the committed operation {op}")


class FreshRecoveries(Invariant):
    """A restarted replica acknowledges nothing before a primary has answered its nonce, or a view change begins."""

    name = "fresh_recoveries"
    reason = "An answer to an earlier incarnation may name a primary that has long been replaced."
    inside = True
    messages = (Recovery, RecoveryResponse, StartViewChange)

    def __init__(self, record: Record) -> None:
        super().__init__(record)
        self._nonces: dict[Incarnation, int] = {}
        self._answered: set[tuple[ReplicaId, int]] = set()

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        if isinstance(message, Recovery):
            self._nonces[incarnation] = message.nonce
        elif isinstance(message, RecoveryResponse):
            self._answered.update((peer, message.nonce) for peer in peers if message.primary)
        elif isinstance(message, StartViewChange) and message.begun:
            self._nonces.pop(incarnation, None)

    def holds(self, incarnation: Incarnation, note: Holds) -> None:
        if incarnation in self._nonces and (incarnation.replica, self._nonces[incarnation]) not in self._answered:
            raise self.no(f"{incarnation} follows view {note.term}, and no primary has answered its nonce")
