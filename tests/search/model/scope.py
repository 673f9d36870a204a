"""Scopes: small worlds, by name. An exploration has no other limits than these."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations
from typing import Final

from epaxos.command import HEADER, Batch, Entry
from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.ids import BatchNumber, InstanceId, MemberId, ReplicaId
from epaxos.kv.keyspace.codes import Op
from epaxos.messages import KINDS
from epaxos.packing import conflicting, pack_commands
from epaxos.protocols.epaxos.kinds import UNANIMOUS, VOTED, Plan

_SECRET: Final = bytes(16)
CHECKPOINT: Final = ""
"""Instead of a key: the command is a checkpoint."""


@dataclass(frozen=True, kw_only=True)
class Scope:
    """The replicas, their commands, and how much may happen to them."""

    name: str
    description: str
    commands: tuple[tuple[ReplicaId, str], ...]
    """(coordinator, the key that it writes, or `CHECKPOINT`). Each is submitted once, in this order within a lane."""
    plans: tuple[Plan, ...] = ()
    """How each command is committed, unless all are immediate."""
    core: int = 0
    n: int = 3
    recoveries: int = 0
    """The number of recoveries that begin by some timing. Those that a restart begins do not count."""
    restarts: int = 0
    """The number of crashes with a restart. A crash without one is a replica to which nothing happens any more."""
    slow_disk: bool = False
    """True if each save reaches the disk by its own event. Otherwise urgent ones do so within the step."""
    is_near: bool = False
    """True if a PreAccept leaves before its record is durable, so that a crash may lose the record (E1)."""
    is_distant: bool = False
    """True if the disks of coordinators are slow, and the peers' votes decide an instance without them (E6)."""
    is_lean: bool = False
    """True if answers arrive only after the registration and in the order of the lanes, and votes only at a replica
    that has voted at their ballot. Earlier ones are merely stored, and multiply the states. Nacks are lost: with one
    recovery they only stop their receiver. Walks have all of these."""
    rumours: tuple[InstanceId, ...] = ()
    """Ids that another replica may recover although no disk has them, as after a read. Only without restarts."""
    depth: int | None = None
    """The most events from the beginning, or None."""

    @cached_property
    def batches(self) -> tuple[Batch, ...]:
        """The payload of each command."""
        return tuple(
            Batch.of(BatchNumber(MemberId(lane), 1, number), _packed(key, number), int(key == CHECKPOINT))
            for number, (lane, key) in enumerate(self.commands, 1)
        )

    def plan(self, batch: Batch) -> Plan:
        """Return how one of the batches is committed."""
        return self.plans[self.batches.index(batch)] if self.plans else Plan()

    @cached_property
    def checkpoints(self) -> frozenset[bytes]:
        """The payloads that are checkpoints."""
        return frozenset(
            batch.data for batch, (_, key) in zip(self.batches, self.commands, strict=True) if key == CHECKPOINT
        )

    @cached_property
    def lanes(self) -> tuple[tuple[Batch, ...], ...]:
        """The batches of each replica, in order."""
        submits: list[list[Batch]] = [[] for _ in range(self.n)]
        for (lane, _), batch in zip(self.commands, self.batches, strict=True):
            submits[lane].append(batch)
        return tuple(map(tuple, submits))

    @cached_property
    def conflicts(self) -> frozenset[tuple[bytes, bytes]]:
        """The pairs of payloads that conflict, in both orders."""
        pairs = [(a.data, b.data) for a, b in combinations(self.batches, 2)]
        found = {(a, b) for a, b in pairs if conflicting(a, b, HEADER.size, HEADER.size)}
        return frozenset(found | {(b, a) for a, b in found})


def _packed(key: str, number: int) -> bytes:
    if key == CHECKPOINT:
        return PACKED_CHECKPOINT
    return pack_commands(_SECRET, [(Entry(Op.APPEND, 0, key.encode(), b"%d" % number),)])


def slots(lane: ReplicaId, count: int) -> list[InstanceId]:
    """Return the first ids of a lane."""
    return [InstanceId(0, slot, lane) for slot in range(1, count + 1)]


_TWO: Final = ((0, "k"), (1, "k"))
_SAME: Final = ((0, "k"), (0, "k"))
_PAIR: Final = ((0, "k"), (1, "k"), (2, "other"))


def _pair(first: Plan, second: Plan, core: int = 0, suffix: str = "") -> Scope:
    """Return the scope of two kinds. The first command is A's, the second B's."""
    a, b = KINDS[first.kind], KINDS[second.kind]
    where = {
        0: "no fixed quorum",
        _AB: "both in the fixed quorum",
        _AC: "B outside the fixed quorum",
        _BC: "A outside the fixed quorum",
    }[core]
    description = f"two conflicting commands, {a} at A and {b} at B, {where}, one recovery"
    return Scope(
        name=f"{a}-{b}{suffix}",
        description=description,
        commands=_TWO,
        plans=(first, second),
        core=core,
        recoveries=1,
        is_lean=True,
    )


_AB, _AC, _BC = 0b011, 0b101, 0b110

_ALL: Final = (
    Scope(name="commit", description="two conflicting commands in two lanes, nothing fails", commands=_TWO),
    Scope(name="one", description="one command, two recoveries", commands=((0, "k"),), recoveries=2),
    Scope(
        name="recovery", description="two conflicting commands in two lanes, one recovery", commands=_TWO, recoveries=1
    ),
    Scope(
        name="same-lane", description="two conflicting commands in one lane, one recovery", commands=_SAME, recoveries=1
    ),
    Scope(
        name="rumour",
        description="two conflicting commands in two lanes, and the recovery of a higher slot that "
        "only a read has named",
        commands=_TWO,
        recoveries=1,
        rumours=(InstanceId(0, 2, 0),),
        is_lean=True,
    ),
    Scope(
        name="restart",
        description="two conflicting commands in two lanes, one crash with a restart",
        commands=_TWO,
        restarts=1,
    ),
    Scope(
        name="same-lane-restart",
        description="two conflicting commands in one lane, one crash with a restart",
        commands=_SAME,
        restarts=1,
    ),
    Scope(
        name="recovery-restart",
        description="two conflicting commands in two lanes, one recovery and one crash with a restart",
        commands=_TWO,
        recoveries=1,
        restarts=1,
    ),
    Scope(
        name="checkpoint",
        description="a command, and a checkpoint that replaces it",
        commands=((0, "k"), (1, CHECKPOINT)),
    ),
    Scope(
        name="checkpoint-recovery",
        description="a command, a checkpoint that replaces it, one recovery",
        commands=((0, "k"), (1, CHECKPOINT)),
        recoveries=1,
    ),
    Scope(name="three", description="three commands in three lanes, one pair of them conflicting", commands=_PAIR),
    Scope(
        name="three-recovery",
        description="three commands in three lanes, one pair of them conflicting, one recovery",
        commands=_PAIR,
        recoveries=1,
    ),
    Scope(
        name="slow-disk",
        description="two conflicting commands in two lanes, one crash with a restart, and a disk that takes its time",
        commands=_TWO,
        restarts=1,
        slow_disk=True,
        is_near=True,
        depth=14,
    ),
    Scope(
        name="early-one",
        description="one command that is sent before it is durable, one recovery and one crash with a restart",
        commands=((0, "k"),),
        recoveries=1,
        restarts=1,
        is_near=True,
        is_lean=True,
    ),
    Scope(
        name="early",
        description="two conflicting commands in two lanes that are sent before they are durable, "
        "one crash with a restart",
        commands=_TWO,
        restarts=1,
        is_near=True,
        is_lean=True,
    ),
    Scope(
        name="early-same-lane",
        description="two conflicting commands in one lane that are sent before they are durable, "
        "one crash with a restart",
        commands=_SAME,
        restarts=1,
        is_near=True,
        is_lean=True,
    ),
    Scope(
        name="stall",
        description="one command that does not wait for its coordinator's slow disk, and one crash with a restart",
        commands=((0, "k"),),
        restarts=1,
        is_distant=True,
        is_lean=True,
    ),
    _pair(Plan(VOTED, _BC), Plan()),
    _pair(Plan(VOTED, _AC), Plan(VOTED, _BC)),
    _pair(Plan(UNANIMOUS, _AC), Plan(oq=_AC), _AC),
    _pair(Plan(UNANIMOUS, _BC), Plan(), _BC, "-member"),
    _pair(Plan(UNANIMOUS, _AC), Plan(VOTED, _BC), _AC),
    _pair(Plan(UNANIMOUS, _AC), Plan(UNANIMOUS, _AC), _AC),
    _pair(Plan(UNANIMOUS, _AB), Plan(UNANIMOUS, _AB), _AB, "-members"),
    Scope(
        name="deep", description="two conflicting commands in two lanes, two recoveries", commands=_TWO, recoveries=2
    ),
)

SCOPES: Final[Mapping[str, Scope]] = {scope.name: scope for scope in _ALL}
"""The scopes by name, the smaller ones first."""
