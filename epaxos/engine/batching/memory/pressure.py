"""The one owner of a replica's memory. It says what the memory of the voters can still afford.

A disk has a reserve (`engine/space.py`). Memory has none, since a replica cannot skip a decided command. Say that C is
short of memory, and A went on accepting writes. C would have to apply them, and the system would kill it. So every
replica judges by the *poorest* linked voter: the one with the least free memory. Each use of memory has one rule:

    the use                   the rule
    the state                 while any voter is at its limit, only commands that do not make it grow take effect
    commands in flight        estimates pace them, and they count against their batch's room (`memory/headroom.py`)
    copies for a snapshot     the snapshot gives way, and the replica counts as full until a later one is written
    the protocol's keys       they ask for a checkpoint. If they grow on, writes and logged reads stop, then deletes

A snapshot *gives way* if it is abandoned to free the old values that it keeps. *The protocol's keys* are
those that its index of conflicts remembers until the next checkpoint.

The node measures the memory, and passes the inputs `MemoryFull` and `FreeMemory` (`memory/gauge.py`). `Precheck`
applies the refusals.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Final

from epaxos.command import READ, SESSION_OPEN_OP, WHOLE, Command
from epaxos.engine.alarms import Sleeper
from epaxos.engine.batching.memory.gauge import FreeMemory
from epaxos.engine.batching.memory.headroom import Headroom
from epaxos.errors import Rejected
from epaxos.ids import PeerId
from epaxos.machines.interface import MEASURED_BYTES, BatchMachine
from epaxos.packing import unpack_commands
from epaxos.protocols.interface import NEVER, Protocol, RemembersKeys

KEY_BYTES: Final = 60
"""The memory that the protocol needs to remember one key."""
SWEPT_KEYS: Final = 1 << 16
"""The most keys that the protocol is asked to forget in one turn."""
LOOK_US: Final = 1_000_000
"""The time from the execution of commands until `look` checks whether a checkpoint is needed to free memory.

By that time, the free memory that the peers announce reflects those commands too.
"""
URGENT_US: Final = 100_000
"""Replaces `LOOK_US` while the protocol remembers too many keys."""
_TOO_MANY_KEYS: Final = "the names of recent keys fill the memory until the next snapshot: try again in a moment"


class Pressure(IntEnum):
    """The level of pressure on a replica's disk or memory."""

    NONE = 0
    LOW = 1
    """The replica warns."""
    FULL = 2
    """The replica refuses the commands that may need more."""


class Demand(Enum):
    """The class of a command by its need for disk space and memory. Each class is refused at its own threshold."""

    NONE = auto()
    """A read that is not logged."""
    READ = auto()
    """A logged read of named keys."""
    SCAN = auto()
    """A logged read of the whole state, by which an operator finds the keys to delete."""
    UNDOABLE = auto()
    """A script, which is undone if it makes the state grow. It is logged even then, so it is refused before deletes."""
    DELETE = auto()
    """A command that does not make the state grow."""
    CLEAR = auto()
    """A command that empties the state."""
    WRITE = auto()


@dataclass(frozen=True, slots=True)
class MemoryFull:
    """An input: a replica is at its memory limit, as `advice` explains. With an empty `advice` it is not."""

    replica: PeerId
    advice: str
    limit_bytes: int = 0
    """The memory limit, if the input is about this replica and it has one. Otherwise 0."""
    free_bytes: int = 0
    """About what the system would still give a peer, or 0 if that is unknown. This replica's is in `FreeMemory`."""


class MemoryPressure(Sleeper):
    """Tracks the memory of the voters, and selects the commands that are admitted. At `wake_us`, `look` is due."""

    def __init__(self, machine: BatchMachine, headroom: Headroom, now_us: Callable[[], int]) -> None:
        self._headroom = headroom
        self._gauge = headroom.gauge
        self._now_us = now_us
        self._memory_use = headroom.memory_use = machine.memory_use
        self._harmless = {*machine.ops.freeing, *range(SESSION_OPEN_OP, 256)}
        self._scripts = machine.ops.scripts
        self._advice: dict[PeerId, str] = {}
        self._limit_bytes = 0
        self._settled_us = -NEVER
        """The time of the last `Gauge.settle`."""
        self._keys_bytes = 0
        """The memory of the keys that the protocol remembers, at the last `look`."""
        self._has_too_many_keys = False
        self._outgrown_us: int | None = None
        """The time since which only a checkpoint can let the protocol forget its surplus of keys, or None."""
        self._has_refused_copy = False
        self._gave_way_at: int | None = None
        """The checkpoint whose snapshot was abandoned for lack of memory. None once a later checkpoint has a snapshot.
        """
        self._gave_way_us = 0
        """The time since which `_gave_way_at` is set."""
        self._wasted_at: int | None = None
        """The last checkpoint before a slow command that was undone, such as an endless script.

        It is None once a later checkpoint has a snapshot, so that a restart no longer runs that command.
        """
        self._first_waste_us = NEVER
        """The time of the first such command. A program may repeat it for days, so the pause never starts over."""
        self.refusal: Rejected | None = None
        """The error for the commands that `takes` refuses, or None while it refuses none."""
        self.is_asleep = False
        """True if this replica has a memory limit, and no call of `look` is scheduled."""
        headroom.passes = self.passes
        self._memory_use.watch_memory(self._gauge.take, self._can_copy)

    def enter(self, n: int) -> None:
        """Begin an epoch of `n` voters."""
        self._headroom.voters = max(1, n)
        self._tell_headroom()

    def on_memory_full(self, event: MemoryFull) -> None:
        """Record the memory of one replica."""
        self._advice[event.replica] = event.advice
        if event.limit_bytes:
            self._limit_bytes = event.limit_bytes
        else:
            self._gauge.on_peer(event.replica, event.free_bytes)
        self._on_change()

    def on_free_memory(self, event: FreeMemory) -> None:
        """Record a measurement of this replica."""
        self._gauge.on_own(event.free_bytes)
        self._headroom.on_measured()
        self._on_change()

    def _on_change(self) -> None:
        self._tell_headroom()
        self.follow(0)  # at once, since a flood of names could take the rest before a later look

    def _tell_headroom(self) -> None:
        """Update `refusal`, and the *share*: the memory that each voter's large commands in flight may need.

        Every replica applies the commands of all `n` voters, and each may use its share twice before it hears of a new
        measurement. That should take at most half of the spare memory. So a share is spare / (4 n). Small writes
        may take another quarter of the spare memory.
        """
        headroom = self._headroom
        advice = "; ".join(filter(None, (*self._advice.values(), _TOO_MANY_KEYS * self._has_too_many_keys)))
        headroom.refusal = self.refusal = Rejected("no_memory", advice) if advice else None
        if self._limit_bytes:
            headroom.share_bytes = max(1, self._spare_bytes // (4 * headroom.voters))

    @property
    def _spare_bytes(self) -> int:
        """The free memory of the poorest voter, but at most the limit, which an operator may have set far lower."""
        return min(self._limit_bytes, self._gauge.reported_bytes)

    def is_full(self, replica: PeerId) -> bool:
        """True if that replica, this one or a peer, is at its memory limit."""
        return bool(self._advice.get(replica))

    # -- commands

    def demand(self, command: Command) -> Demand:
        """Return the class of a command, on the assumption that it is logged."""
        is_whole = any(entry.flags & WHOLE for entry in command)
        if all(entry.flags & READ for entry in command):
            return Demand.SCAN if is_whole else Demand.READ
        growing = self._growing(command)
        if growing:
            return Demand.UNDOABLE if self._undoes(growing) else Demand.WRITE
        ops = [entry.op for entry in command if entry.op < SESSION_OPEN_OP]
        is_bare = len(ops) == 1 and ops[0] in self._harmless  # neither a transaction nor a script
        return Demand.CLEAR if is_whole and is_bare else Demand.DELETE

    def takes(self, demand: Demand) -> bool:
        """True if the memory of all voters can afford such a command."""
        if demand in (Demand.READ, Demand.UNDOABLE):
            return not self._has_too_many_keys
        if demand is Demand.DELETE:  # deletes are refused last: only they may make a snapshot fit the disk
            return not self._has_too_many_keys or self._keys_bytes <= self._gauge.reported_bytes
        return demand is not Demand.WRITE or self.refusal is None

    def passes(self, packed: bytes) -> bytes:
        """Return a byte for each command: 1 if it does not make the state grow while a replica is full."""
        growing = map(self._growing, unpack_commands(packed))
        return bytes(not ops or self._undoes(ops) for ops in growing)

    def _growing(self, command: Command) -> set[int]:
        """Return the operations of a command that may make the state grow."""
        return {self._memory_use.runs_as(entry) for entry in command if not entry.flags & READ} - self._harmless

    def _undoes(self, growing: set[int]) -> bool:
        """True if all these operations are scripts, and their batch can say that the store is full."""
        return growing.issubset(self._scripts) and self._headroom.is_counted

    # -- snapshots

    def _can_copy(self, size_bytes: int) -> bool:
        """True if a value of this size may be copied for a snapshot.

        A quarter of the memory limit must stay free, for the writes in flight. Once all voters refuse writes, none is
        in flight, and the margin shrinks. With the full margin, the copy for one pop of a long list could end each
        snapshot, and writes would stay refused.
        """
        are_writes_over = self._gave_way_at is not None and self._now_us() >= self._gave_way_us + LOOK_US
        needed_bytes = size_bytes + self._limit_bytes // (32 if are_writes_over else 4)
        self._gauge.ask(needed_bytes)
        if needed_bytes > self._gauge.own_bytes:
            self._has_refused_copy = True
            return False
        self._gauge.take(size_bytes)
        return True

    def can_keep(self, logged_bytes: int) -> bool:
        """True if a snapshot may go on keeping the old values that commands of this size have replaced or removed.

        Those need no copy, so `_can_copy` does not see them. Admission stops new writes in time, but not those that
        this replica has missed. If the commands are small beside the free memory, they are not what takes it.
        """
        if self._gauge.own_bytes >= min(self._limit_bytes // 4, 2 * logged_bytes):
            return True
        self._has_refused_copy = True
        return False

    @property
    def awaits_snapshot(self) -> bool:
        """True after a snapshot was abandoned for lack of memory, until a later snapshot is written.

        The node then counts the replica as full. Otherwise the same writes would end each snapshot, and the log would
        grow for ever.
        """
        return self._has_refused_copy or self._gave_way_at is not None

    def follow(self, within_us: int = LOOK_US) -> None:
        """Schedule `look` within that time. Call this if commands have executed while `is_asleep` is set."""
        if self._limit_bytes:
            self.wake_us = min(self.wake_us, self._now_us() + within_us)
            self.is_asleep = False

    def look(self, protocol: Protocol, *, checkpoint: int, saved: int) -> int | None:
        """Return the time since which a checkpoint is needed to free memory, or None. See `Schedule.relieve`.

        `checkpoint` is the number of the last checkpoint that has executed, and `saved` is the checkpoint of the newest
        snapshot.
        """
        now_us = self._now_us()
        if now_us >= self._settled_us + LOOK_US:
            self._settled_us = now_us
            self._gauge.settle()
        is_urgent = self._sweep(protocol)
        self._follow_snapshots(checkpoint, saved)
        needs_us = [] if self._outgrown_us is None else [self._outgrown_us]
        if self._gave_way_at is not None:
            needs_us.append(self._gave_way_us)
        if self._wasted_at is not None:
            needs_us.append(self._first_waste_us)
        self.is_asleep = not (is_urgent or needs_us) and self._gauge.is_settled
        self.wake_us = NEVER if self.is_asleep else now_us + (URGENT_US if is_urgent else LOOK_US)
        return max(needs_us, default=None)

    def _sweep(self, protocol: Protocol) -> bool:
        """Have the protocol forget keys. Return True if it forgot some, or remembers too many.

        Reads of keys that do not exist add little to the log. So no checkpoint would become due by the log's size, and
        the protocol would remember ever more of those keys.
        """
        keys = before = protocol.forget_keys(0) if isinstance(protocol, RemembersKeys) else 0
        is_outgrown = KEY_BYTES * keys > max(self._spare_bytes // 16, MEASURED_BYTES)
        if isinstance(protocol, RemembersKeys) and (is_outgrown or self.refusal):
            keys = protocol.forget_keys(SWEPT_KEYS)
        self._keys_bytes = KEY_BYTES * keys
        has_too_many_keys = self._keys_bytes > max(self._gauge.reported_bytes // 4, MEASURED_BYTES)
        if keys < before or not is_outgrown:
            self._outgrown_us = None
        elif self._outgrown_us is None or has_too_many_keys > self._has_too_many_keys:
            self._outgrown_us = self._now_us()  # a refusal must not wait for the pause after an earlier checkpoint
        if has_too_many_keys != self._has_too_many_keys:
            self._has_too_many_keys = has_too_many_keys
            self._tell_headroom()
        return keys < before or is_outgrown

    def _follow_snapshots(self, checkpoint: int, saved: int) -> None:
        if self._gave_way_at is not None and saved > self._gave_way_at:
            self._gave_way_at = None
        if self._wasted_at is not None and saved > self._wasted_at:
            self._wasted_at = None
        if self._has_refused_copy:
            self._has_refused_copy = False
            if self._gave_way_at is None:
                self._gave_way_us = self._now_us()
            self._gave_way_at = checkpoint
        if self._memory_use.take_waste():
            self._wasted_at = checkpoint
            self._first_waste_us = min(self._first_waste_us, self._now_us())
