"""One EPaxos instance at one replica: its state in memory, that of the roles which lead it, and its record on disk.

An *instance* is one slot of the log. Its *coordinator* proposes a batch in PreAccept, with `initDep`: the conflicting
instances that it knows. Each replica *registers* the batch, so that its later answers name it, and acknowledges it. A
*fast decision* is made, without votes, if a fast quorum adds nothing to `initDep`. Otherwise a *slow quorum*, which is
a majority, votes. A *recovery* finishes the instance at a higher ballot, and may decide a NOP, which drops the batch.

An *immediate* instance is registered on arrival. A *scheduled* one is held until an agreed time, `process_at`, and one
majority answers: its *order quorum*. It is *unanimous* if equal answers of that majority decide it without votes.

`state` holds the instances of a replica, and saves and restores their records.
"""

from __future__ import annotations

import enum
import struct
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

import cbor2

from epaxos import cbor
from epaxos.accel import quick
from epaxos.command import NOP, Batch, Payload
from epaxos.ids import (
    Ballot,
    InstanceId,
    ReplicaId,
    Vector,
)
from epaxos.protocols.epaxos.kinds import IMMEDIATE, UNANIMOUS, Plan
from epaxos.protocols.epaxos.messages import PreAccept, RecoverOK, Validate, ValidateOK
from epaxos.protocols.interface import (
    NEWEST,
)
from epaxos.storage.damage import damaged, newer

RECORD_VERSION: Final = 1


class Phase(enum.IntEnum):
    """The progress of an instance at this replica: initial, pre-accepted, accepted or committed. COM is final."""

    INIT = 0
    PRE = 1
    ACC = 2
    COM = 3


class Own(enum.Enum):
    """The acknowledgements that this replica gives to itself. Each counts like that message of a peer, once it is
    durable.

    Say that A counted its own vote at once, decided x with B's, replied to its client and lost power. A recovery by A
    and C would find no vote, and could drop the write.
    """

    ACK = "PreAcceptOK"
    ANSWER = "PreAcceptOK to all"
    VOTE = "AcceptOK"
    PROMISE = "RecoverOK"
    VALIDATION = "ValidateOK"
    DECISION = "Commit"


@quick
@dataclass(slots=True)
class Leading:
    """The coordinator's volatile state of an instance. It is lost in a restart, which begins a new *incarnation*."""

    deadline_us: int
    sent_us: int
    plan: Plan = field(default_factory=Plan)
    unsent: PreAccept | None = None
    """The PreAccept of a scheduled instance, until its record is durable. A crash could free its slot before."""
    ahead_us: int = 0
    """The time from the sending of a scheduled instance to its `process_at`."""
    after: int = NEWEST
    """The save for which an immediate PreAccept waits, so that no restart gives its slot to another batch.

    That is its own record's, or an earlier one that has reserved the slot, which spares the wait for a sync (E1).
    """
    is_withheld: bool = False
    """True while a fast decision may not execute, since a crash of this replica could still erase it (F2).

    That ends once it is durable, or once the replicas have agreed whose answers would make a recovery repeat it.
    """
    skipped: tuple[ReplicaId, ...] = ()
    """The peers to which the PreAccept has not gone, to spare them a sync. They get it if the others are late."""
    resent: int = 0
    """The number of retransmissions so far."""
    has_ballot0: bool = True
    """True while the coordinator may act for ballot 0: until it promises a higher ballot or restarts.

    Once it has told a recoverer that it decided nothing, that one may propose a NOP, so late acknowledgements must not
    make it decide the batch (I11). After a restart it no longer knows what it has proposed at ballot 0, and could
    propose a second value there (I6).
    """
    timed: bool = False
    """True once T_fast is set: the timeout for a fast quorum. Before a slow quorum has answered it would not help."""
    is_fast_overdue: bool = False
    """True once T_fast has passed. A slow quorum is enough then, so that a silent peer does not stall the batch."""
    acks: dict[ReplicaId, Vector] = field(default_factory=dict)
    """The dependencies in each replica's acknowledgement of PreAccept, this replica's durable one included."""
    with_batch: set[ReplicaId] = field(default_factory=set)
    """The replicas known to hold the payload, so that their Commit can omit it."""

    def copy(self) -> Leading:
        """Return an independent copy."""
        return replace(self, acks=self.acks.copy(), with_batch=self.with_batch.copy())


class Held(NamedTuple):
    """A scheduled PreAccept that waits for its time."""

    until_us: int
    """The cluster time at which the instance is registered."""
    late_us: int
    """The time from its `process_at` to its arrival. Negative if it was in time."""
    message: PreAccept


class Stage(enum.Enum):
    """The stages of a recovery, each named after the replies that it waits for."""

    EVIDENCE = "RecoverOK from a slow quorum"
    VALIDATION = "ValidateOK from all of Q"
    COMPETITORS = "the ids that stand against the candidate"
    VOTES = "AcceptOK from a slow quorum"


@dataclass(slots=True)
class Recovery:
    """A ballot that this replica leads.

    If the replies show no vote, a value may still have been decided without votes: the *candidate*. A *competitor* is a
    conflicting instance with no order between it and the candidate. The two must not both be decided so, or replicas
    would run them in different orders. The recoverer therefore *validates* the candidate: it asks for competitors.

    It is lost in a restart, which goes on with a larger ballot. Say that D proposes the batch at ballot 4, restarts,
    uses ballot 4 again, and proposes a NOP on other replies. A later recovery would find both votes at one ballot, and
    could not tell which was chosen (S30).
    """

    ballot: Ballot
    sent_us: int
    resent: int = 0
    """The number of retransmissions in this stage."""
    stage: Stage = Stage.EVIDENCE
    since_us: int = 0
    """The monotonic time at which the stage began."""
    replies: dict[ReplicaId, RecoverOK] = field(default_factory=dict)
    is_extended: bool = True
    """True while the recovery waits for more than a slow quorum. More answers make waiting for competitors rarer."""
    evidence_until_us: int | None = None
    """The monotonic time at which that wait ends. It is set once a slow quorum has answered."""
    quorum: frozenset[ReplicaId] = frozenset()
    """Q: the replicas whose replies gave the candidate. All must validate, since any one may know a competitor."""
    k: int = 0
    """The number of replicas in Q that pre-accepted exactly `initDep`. Too few of them rule out a fast decision."""
    candidate: Validate | None = None
    """The value that may have been decided without votes, as the Validate that Q is sent."""
    is_early: bool = False
    """True if Validate was sent with Recover, which saves a round trip (K7)."""
    validated: dict[ReplicaId, ValidateOK] = field(default_factory=dict)
    against: dict[InstanceId, bool] = field(default_factory=dict)
    """Competitors -> True if one rules the candidate out, for example because it is decided (V2, K3, K4).

    The recovery waits for the others. One that becomes a NOP or depends on the candidate is removed (W2).
    """
    is_partial: bool = False
    """True if a replica in Q named only some competitors. The others may rule the candidate out (W6)."""
    scheduled: frozenset[InstanceId] = frozenset()
    """The competitors in `against` that are scheduled instances (L6).

    The coordinator of an immediate competitor registered it first, and so cannot have agreed with the candidate. That
    of a scheduled one may have, so these prove less.
    """

    @property
    def needs_all_of_q(self) -> bool:
        """True if one silent replica in Q can hold up this stage for ever."""
        return self.stage is Stage.VALIDATION or self.stage is Stage.COMPETITORS

    def enter(self, stage: Stage, now_us: int) -> None:
        """Begin the next stage."""
        self.stage = stage
        self.sent_us = self.since_us = now_us
        self.resent = 0

    def copy(self) -> Recovery:
        """Return an independent copy."""
        return replace(self, replies=self.replies.copy(), validated=self.validated.copy(), against=self.against.copy())


class Instance:
    """One instance at one replica. `batch` is the only payload that this id can have, once it is known."""

    __slots__ = (
        "abal",
        "ack_dep",
        "answers",
        "bal",
        "batch",
        "dep",
        "executed",
        "id",
        "init_dep",
        "kind",
        "leading",
        "learned",
        "nop",
        "oq",
        "phase",
        "recovery",
        "stored_batch",
        "tried",
        "votes",
        "write_seq",
    )  # fmt: skip

    def __init__(self, id_: InstanceId) -> None:
        self.id = id_
        self.phase = Phase.INIT
        self.bal: Ballot = 0
        """The highest ballot that this replica has promised."""
        self.abal: Ballot = 0
        """The ballot of this replica's last vote. A promise, PreAccept and Validate never change it.

        A recovery repeats the vote of the highest ballot. Say that D votes for a NOP at ballot 4, alone, and others
        decide the batch at ballot 5. D then promises ballot 9. If that raised `abal`, D's NOP would look like the
        newest vote, and would be decided too (S1).
        """
        self.nop = False
        """True if the vote (ACC) or the decision (COM) is NOP. Otherwise it is `batch`."""
        self.dep: Vector = ()
        """The dependencies of the acknowledgement, the latest vote or the decision, or () before the first."""
        self.batch: Batch | None = None
        self.init_dep: Vector | None = None
        """The dependencies in PreAccept, written once. Set if this replica has registered the id.

        A fast decision has exactly these. So a recovery that finds no vote knows the one value that it must not lose.
        """
        self.ack_dep: Vector | None = None
        """The dependencies in this replica's acknowledgement of PreAccept, written once.

        A fast decision may rest on that answer. A recovery that read a second one could make the write a NOP (I2).
        """
        self.kind = IMMEDIATE
        """The kind of the instance, as in PreAccept. It and the bitmap `oq` are written with `init_dep`."""
        self.oq = 0
        self.tried: Vector = ()
        """Of a unanimous instance: the lane-wise minimum of its candidates that were validated here, or ().

        A *candidate* is the dependencies that a recovery means to propose. Say that x is validated here without y, and
        the recovery of y then asks to validate y without x. This record shows that x may be decided without y, so y
        becomes a NOP. Otherwise both could be decided, and replicas would run them in different orders (K3).
        """
        # everything below is lost in a restart
        self.write_seq = 0
        """The `write_seq` of the save that holds the newest state."""
        self.stored_batch = False
        """True if the batch has been saved. It is written only once."""
        self.learned = False
        """True if the executor has got a `Learn` with the batch's keys. Commands on other keys then need not wait."""
        self.executed = False
        self.answers: dict[ReplicaId, Vector] = {}
        """Of a scheduled instance: the acknowledgements of its order quorum."""
        self.votes: dict[tuple[Ballot, bool, Vector], set[ReplicaId]] = {}
        """The voters of each (ballot, is NOP, dependencies). Votes of different ballots choose nothing together."""
        self.leading: Leading | None = None
        """Set while this incarnation coordinates the instance."""
        self.recovery: Recovery | None = None
        """Set while this replica leads a ballot above 0 of the instance."""

    @property
    def payload(self) -> Payload | None:
        """The payload that was voted for or decided."""
        return NOP if self.nop else self.batch

    @property
    def led(self) -> bool:
        """True if this replica leads the instance at any ballot, and so retransmits until it is answered."""
        return self.recovery is not None or (self.leading is not None and self.leading.has_ballot0)

    @property
    def idle(self) -> bool:
        """True if the instance is undecided and this replica does not lead it."""
        return self.phase is not Phase.COM and not self.led

    def copy(self) -> Instance:
        """Return an independent copy."""
        clone = Instance(self.id)
        for name in Instance.__slots__:
            setattr(clone, name, getattr(self, name))
        clone.answers = self.answers.copy()
        clone.votes = {value: voters.copy() for value, voters in self.votes.items()}
        clone.leading = None if self.leading is None else self.leading.copy()
        clone.recovery = None if self.recovery is None else self.recovery.copy()
        return clone

    def durable_state(self) -> tuple[object, ...]:
        """Return the fields that the records of all kinds have, in their order."""
        return int(self.phase), self.bal, self.abal, self.nop, self.dep, self.init_dep, self.ack_dep


# -------------------------------------------------------------------------------------------------------- records
# Key: one letter, then epoch u32, lane u16, slot u64, big-endian, so that a lane's slots are one range.
#   i…  the instance: CBOR [version, phase, bal, abal, nop, dep, initDep, ackDep, kind, oq, 0, tried]
#   c…  its batch, as received; written once
# `garbage` and `reservation` have one more record each.


_KEY: Final = struct.Struct(">cIHQ")
_PHASES: Final = tuple(Phase)


def record_key(letter: bytes, id_: InstanceId) -> bytes:
    """Return the key of a record of `id_`. The table above lists the letters."""
    return _KEY.pack(letter, id_.epoch, id_.lane, id_.slot)


def record_id(key: bytes) -> InstanceId:
    """Return the id of the record under this key."""
    _, epoch, lane, slot = _KEY.unpack(key)
    return InstanceId(epoch, slot, lane)


def encode_record(instance: Instance) -> bytes:
    """Return the record of an instance."""
    return cbor.dumps((RECORD_VERSION, *instance.durable_state(), instance.kind, instance.oq, 0, instance.tried))


def decode_record(id_: InstanceId, value: bytes, n: int) -> Instance:
    """Return the instance of a record, without its batch.

    Raises StorageError for a record of another version or shape. A misread one could take back a promise or a vote.
    """
    fields = cbor2.loads(value)
    if fields[0] != RECORD_VERSION or len(fields) != 12 or fields[8] > UNANIMOUS:
        raise newer(f"the record of instance {id_}", fields[0], RECORD_VERSION)
    instance = Instance(id_)
    _, phase, instance.bal, instance.abal, instance.nop, dep, init_dep, ack_dep, *_ = fields
    instance.kind, instance.oq, instance.tried = fields[8], fields[9], tuple(fields[11])
    instance.phase = _PHASES[phase]
    instance.dep = tuple(dep)
    instance.init_dep = None if init_dep is None else tuple(init_dep)
    instance.ack_dep = None if ack_dep is None else tuple(ack_dep)
    for vector in (instance.dep, instance.init_dep, instance.ack_dep, instance.tried):
        if vector and len(vector) != n:
            raise damaged(f"instance {id_} has a vector of {len(vector)} slots in a cluster of {n}")
    return instance
