"""The events of a cluster by hand, as values. Each is one line of a scenario file.

The simulator's event trace and the model's counterexamples are lists of them. `scenarios.writing` makes a file of such
a list, and `scenarios.replay` plays it under an invariant.
"""

from typing import NamedTuple

from epaxos.ids import InstanceId, ReplicaId
from epaxos.messages import Message
from epaxos.protocols.interface import Timer
from epaxos.storage.interface import FreeSpace
from epaxos.testing.corruption import Flaw


class Submit(NamedTuple):
    """A client of `site` submits a run of `commands`, on its own connection unless `stream` names one.

    `number` tells submissions apart. `timeout_us` is by the clock of the site, and None means no deadline.
    """

    site: ReplicaId
    number: int
    run: bytes
    commands: int = 1
    stream: int | None = None
    timeout_us: int | None = None


class StaleRead(NamedTuple):
    """A client of `site` reads the state there. `run` has one command."""

    site: ReplicaId
    number: int
    run: bytes
    stream: int


class Cancel(NamedTuple):
    """The client of submission `number` goes away, or the client of one of its commands."""

    site: ReplicaId
    number: int
    only: int | None = None


class Deliver(NamedTuple):
    """A message arrives, for the first time or again."""

    source: ReplicaId
    target: ReplicaId
    message: Message


class Drop(NamedTuple):
    """A message is lost. Messages that are never delivered do not need this event."""

    source: ReplicaId
    target: ReplicaId
    message: Message


class HoldDisk(NamedTuple):
    """The disk of `site` syncs only by `Sync` from now on. Without this event it syncs at once."""

    site: ReplicaId


class Sync(NamedTuple):
    """The first `groups` writes that wait at `site` reach its disk."""

    site: ReplicaId
    groups: int = 1


class DiskBehind(NamedTuple):
    """The disk of `site` reports its backlog, in percent of the one at which it fails."""

    site: ReplicaId
    percent: int


class DiskSpace(NamedTuple):
    """The disk of `site` has that much free space."""

    site: ReplicaId
    megabytes: int

    def measured(self) -> FreeSpace:
        """Return what the store reports."""
        return FreeSpace(self.megabytes * 10**6, 1 << 36, 1 << 36)


class Corrupt(NamedTuple):
    """The record of `key` at `site` has this flaw from now on, or none."""

    site: ReplicaId
    key: bytes
    flaw: Flaw | None = Flaw.VALUE


class Find(NamedTuple):
    """`site` learns that the record of `key` is damaged."""

    site: ReplicaId
    key: bytes
    is_incurable: bool = False


class EndScrub(NamedTuple):
    """A scrub at `site` has ended. One that is whole has read all records."""

    site: ReplicaId
    is_whole: bool = True


class Crash(NamedTuple):
    """`site` loses power. The first `keep` of the waiting writes are on its disk."""

    site: ReplicaId
    keep: int = 0


class Restart(NamedTuple):
    """`site` starts a new incarnation. Its links come up unless it starts `alone`."""

    site: ReplicaId
    alone: bool = False


class LinkUp(NamedTuple):
    """The link of `site` to `peer` comes up."""

    site: ReplicaId
    peer: ReplicaId


class LinkDown(NamedTuple):
    """`site` loses its link to `peer`."""

    site: ReplicaId
    peer: ReplicaId


class Measure(NamedTuple):
    """`site` measures a round trip to `peer`."""

    site: ReplicaId
    peer: ReplicaId
    rtt_us: int
    backlog_us: int = 0
    """If this is 0, the meter of the link estimates the backlog from the counts of the outbox."""
    sent_bytes: int = 0
    queue_bytes: int = 0


class Hear(NamedTuple):
    """`site` gets a ping of `peer`, or parts of a long message."""

    site: ReplicaId
    peer: ReplicaId
    is_sending: bool


class SetWall(NamedTuple):
    """The wall clock of `site` is set."""

    site: ReplicaId
    wall_us: int


class Line(NamedTuple):
    """Any other command of scenario files."""

    text: str


class HoldTurns(NamedTuple):
    """Inputs at `site` wait for a `Turn` from now on. Without this event they are taken at once."""

    site: ReplicaId


class Turn(NamedTuple):
    """`site` takes the waiting inputs, after its clock alone has advanced by that time, and fires these timers if they
    are set."""

    site: ReplicaId
    after_us: int = 0
    timers: tuple[Timer, ...] = ()


class Wake(NamedTuple):
    """A timer of the protocol at `site` fires."""

    site: ReplicaId
    timer: Timer


class Act(NamedTuple):
    """An action of the protocol (`View.actions`), such as `recover`."""

    verb: str
    site: ReplicaId
    id: InstanceId


Event = (
    Submit
    | StaleRead
    | Cancel
    | Deliver
    | Drop
    | HoldDisk
    | Sync
    | DiskBehind
    | DiskSpace
    | Corrupt
    | Find
    | EndScrub
    | Crash
    | Restart
    | LinkUp
    | LinkDown
    | Measure
    | Hear
    | SetWall
    | Line
    | HoldTurns
    | Turn
    | Wake
    | Act
)
