"""The inputs and the output of one turn of the engine."""

from __future__ import annotations

from dataclasses import dataclass, field

from epaxos.accel import quick
from epaxos.engine.batching.pressure import MemoryFull
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.epochs.fitness import PeerFitness
from epaxos.engine.submission import (
    Backlog,
    Cancel,
    Change,
    Clock,
    PeerEpoch,
    Submit,
    Version,
)
from epaxos.ids import PeerId
from epaxos.messages import Message
from epaxos.protocols.interface import (
    Durable,
    Note,
    PeerDown,
    PeerUp,
    Receive,
    Rtt,
)
from epaxos.storage.interface import FreeSpace, WriteBatch

Input = (
    Submit
    | Cancel
    | Receive
    | Durable
    | PeerUp
    | PeerDown
    | Rtt
    | Clock
    | Backlog
    | FreeSpace
    | MemoryFull
    | Version
    | Change
    | PeerEpoch
    | PeerFitness
)


@quick
@dataclass(slots=True)
class Turn:
    """What the shell does after a turn, in any order. The gate has held back what must wait."""

    write: WriteBatch | None = None
    sends: list[tuple[tuple[PeerId, ...], Message]] = field(default_factory=list)
    epoch: int = 0
    """The epoch of all `sends`."""
    entered: Configuration | None = None
    """The configuration, if it has changed in this turn. The shell announces the epoch to all peers, before `sends`."""
    notes: list[Note] = field(default_factory=list)
    commits: list[tuple[int, int]] = field(default_factory=list)
    """(microseconds from submission to decision, commands) of own batches decided in this turn."""
    executions: list[tuple[int, int]] = field(default_factory=list)
    """(microseconds from submission to reply, commands) of own batches executed in this turn."""
    groups: list[int] = field(default_factory=list)
    """The number of batches in each group that executed in this turn."""
    delivered: int = 0
    """The highest durable cursor of the log that `Engine.entries` reads."""
    ends: bool = False
    """True if this life is over: the replica was away for too long, and `write` has the state of a peer. Once that is
    durable, a new life has to begin from the disk."""
    froze: bool = False
    """True if the state was copied for a snapshot in this turn. Commands waited meanwhile."""
    peers_wait: bool = False
    """True while the shell should read no messages of peers, because the disk has to catch up."""
    awaited_commands: int = 0
    """Fewer small commands than this would only wait for the next batch. They need no turn before `wake_us`."""
    wake_us: int | None = None
    """The monotonic time of the next turn at the latest, also without input."""
