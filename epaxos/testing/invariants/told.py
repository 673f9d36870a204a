"""What a replica tells of itself is on its disk when the message leaves."""

from __future__ import annotations

from typing import Any

from epaxos.ids import InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.epaxos.messages import (
    Accept,
    AcceptOK,
    PreAccept,
    PreAcceptOK,
    Recover,
    RecoverOK,
    Validate,
    ValidateOK,
)
from epaxos.protocols.epaxos.state import Instance, Phase
from epaxos.protocols.interface import LogView
from epaxos.protocols.raft.base import load_base
from epaxos.protocols.raft.log import entry_key
from epaxos.protocols.raft.messages import AppendOK, Vote
from epaxos.protocols.raft.state import load_term
from epaxos.testing.checkers.record import Life
from epaxos.testing.invariants.base import Invariant
from epaxos.testing.invariants.stored import stored


class DurableWords(Invariant):
    """Read the record that a message rests on. No power cut has to show that it was missing."""

    name = "durable_words"
    reason = "A replica that forgets in a power cut what it told others can contradict it afterwards."
    inside = True
    messages = (
        *(PreAccept, PreAcceptOK, Accept, AcceptOK, Recover, RecoverOK, Validate, ValidateOK),
        *(Vote, AppendOK),
    )

    def sent(self, life: Life, peers: tuple[ReplicaId, ...], message: Message) -> None:
        replicas = self.record.replicas()
        if not replicas or not peers:
            return
        disk = replicas[life.replica].disk
        if isinstance(message, Vote | AppendOK):
            borne_out = _raft(disk, peers, message)
        else:
            record = stored(disk, _about(message), len(replicas))
            borne_out = record is not None and (record.phase is Phase.COM or _epaxos(record, message))
        if not borne_out:
            raise self.no(f"{life} sends {message}, and its disk does not hold what that rests on")


def _about(message: Any) -> InstanceId:
    """Return the id that the message is about; of a range, the last one."""
    if isinstance(message, Recover):
        return InstanceId(message.epoch, message.last, message.lane)
    id_: InstanceId = message.id
    return id_


def _epaxos(record: Instance, message: Message) -> bool:
    match message:
        case PreAccept(init_dep=dep):
            return record.init_dep == dep
        case PreAcceptOK(dep=dep):
            return record.ack_dep == dep
        case Accept(ballot=ballot) | AcceptOK(ballot=ballot):
            return record.phase is Phase.ACC and record.abal >= ballot
        case Recover(ballot=ballot) | RecoverOK(ballot=ballot):
            return record.bal >= ballot
        case _:
            return record.init_dep is not None


def _raft(disk: LogView, peers: tuple[ReplicaId, ...], message: Vote | AppendOK) -> bool:
    """In a later term a replica may have replaced the entry, or voted again. Entries before the log were executed."""
    if isinstance(message, AppendOK):
        held = (
            not message.ok or message.index <= load_base(disk).behind or disk.get(entry_key(message.index)) is not None
        )
        return held or load_term(disk)[0] > message.term
    term, vote = load_term(disk)
    return message.pre or not message.granted or term > message.term or (term, vote) == (message.term, *peers)
