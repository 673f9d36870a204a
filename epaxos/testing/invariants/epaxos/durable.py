"""Checks that the state which a replica reports in a message is on its disk when the message leaves."""

from __future__ import annotations

from typing import Any

from epaxos.ids import InstanceId, ReplicaId, join
from epaxos.messages import Message
from epaxos.protocols.epaxos.instance import Instance, Phase, record_key
from epaxos.protocols.epaxos.kinds import IMMEDIATE, UNANIMOUS
from epaxos.protocols.epaxos.messages import (
    Accept,
    AcceptOK,
    PreAccept,
    PreAcceptOK,
    Recover,
    RecoverOK,
    Validate,
    ValidateOK,
    ValidatePart,
)
from epaxos.protocols.epaxos.reservation import stored_limit
from epaxos.testing.checkers.record import Incarnation
from epaxos.testing.invariants.common.disks import DurableMessages
from epaxos.testing.invariants.epaxos.stored import stored


class DurableInstances(DurableMessages):
    """Every request and answer rests on the record of its instance. An immediate PreAccept may rest on a limit (E1)."""

    messages = (PreAccept, PreAcceptOK, Accept, AcceptOK, Recover, RecoverOK, Validate, ValidateOK, ValidatePart)

    def sent(self, incarnation: Incarnation, peers: tuple[ReplicaId, ...], message: Message) -> None:
        replicas = self.record.replicas()
        if not replicas or not peers:
            return
        disk = replicas[incarnation.replica].disk
        if isinstance(message, PreAccept) and message.kind == IMMEDIATE and message.id.slot <= stored_limit(disk):
            return
        record = stored(disk, _about(message), len(replicas))
        if record is None or not (record.phase is Phase.COM or _supports(record, message)):
            raise self.no(f"{incarnation} sends {message}, and its disk does not hold what that rests on")
        if isinstance(message, AcceptOK) and not message.nop and disk.get(record_key(b"c", message.id)) is None:
            raise self.no(f"{incarnation} sends {message}, and its disk does not hold the batch")


def _about(message: Any) -> InstanceId:
    """Return the id that the message is about; of a range, the last one."""
    if isinstance(message, Recover):
        return InstanceId(message.epoch, message.last, message.lane)
    id_: InstanceId = message.id
    return id_


def _supports(record: Instance, message: Message) -> bool:
    match message:
        case PreAccept(init_dep=dep, kind=kind):
            return kind != IMMEDIATE or record.init_dep == dep  # a scheduled one only needs its slot to be taken
        case PreAcceptOK(dep=dep):
            return record.ack_dep == dep
        case Accept(ballot=ballot) | AcceptOK(ballot=ballot):
            return record.phase is Phase.ACC and record.abal >= ballot
        case Recover(ballot=ballot) | RecoverOK(ballot=ballot):
            return record.bal >= ballot
        case Validate(dep=dep) if record.kind == UNANIMOUS:
            return bool(record.tried) and join(record.tried, dep) == dep
        case ValidateOK() if record.kind == UNANIMOUS:
            return bool(record.tried)
        case _:
            return record.init_dep is not None
