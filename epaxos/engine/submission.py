"""What clients hand to the engine, and the limits on it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple, Protocol as Interface

from epaxos.accel import quick
from epaxos.errors import Rejected, Unknown
from epaxos.ids import PeerId
from epaxos.limits import INTERNAL_LIMITS, InternalLimits

if TYPE_CHECKING:  # clients import the limits, and should not load the codecs
    from epaxos.engine.epochs.configuration import Configuration


class Waiter(Interface):
    """Receives the outcome of a run. The engine calls it inside `turn`, once for every command, in pieces."""

    def reply(self, first: int, count: int, data: bytes) -> None:
        """Take the replies of commands first … first+count-1 of the run, concatenated in `data`."""

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """Take the outcome of these commands if it is not a result."""


class _NoClient:
    def reply(self, first: int, count: int, data: bytes) -> None:
        """See `Waiter`."""

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """See `Waiter`."""


NO_CLIENT: Final[Waiter] = _NoClient()
"""For a run without a client."""


@quick
@dataclass(slots=True, unsafe_hash=True)  # nobody changes one; a frozen one takes three times as long to create
class Submit:
    """Commands of one client: a run (see `command.py`) of `count` commands.

    Conflicting commands of one `stream` (a connection, a session) take effect in the order of their submission.
    """

    waiter: Waiter
    stream: int
    run: bytes
    count: int
    deadline_us: int
    """Monotonic. Past it the waiter gets `Rejected("deadline")` if the command was never proposed, else `Unknown`."""
    waited_us: int = field(default=0, kw_only=True)
    """How long the oldest of the commands has waited for this turn."""
    singly: ClassVar[bool] = False


@quick
class SubmitSingly(Submit):
    """Commands whose replies do not show where they end. The waiter gets each in a call of its own."""

    __slots__ = ()
    singly = True


@dataclass(slots=True, unsafe_hash=True)
class StaleRead(Submit):
    """Commands that only read. They are answered at once from the state here, which may lack the newest writes.

    A key whose end has passed counts as absent. `apply/stale_reads.py` keeps their order within a stream.
    """

    aged: Callable[[int | None], None]
    """Gets the age of the state in milliseconds before the replies from it, or None if that is unknown."""


@dataclass(frozen=True, slots=True)
class Cancel:
    """The client has gone. Commands that are not proposed yet are dropped; the others are applied."""

    waiter: Waiter
    number: int | None = None
    """The position of its command in a run of many clients. The waiter may still get the outcome of that command."""


@dataclass(frozen=True, slots=True)
class Change:
    """Propose the Stop that leads to `configuration`, a `successor` of the present one.

    The waiter gets an empty reply once this replica has entered that epoch, or `Rejected("busy")` if another Stop won.
    After `Unknown` the Stop may still commit. A change that fails the check of `engine/preflight.py` is rejected.
    """

    waiter: Waiter
    configuration: Configuration
    deadline_us: int
    asked_us: int | None = None
    """When the operator asked. Only peers that have reported since then count as fit."""
    is_forced: bool = False
    """True skips the check. Fitness may be lost right after it, so the simulator tries such Stops too."""


@dataclass(frozen=True, slots=True)
class PeerEpoch:
    """`peer` has entered this epoch. Until the engine is told so, it takes a peer to be in epoch 0."""

    peer: PeerId
    epoch: int


@dataclass(frozen=True, slots=True)
class Backlog:
    """How much waits for the disk, in percent of the backlog at which the store fails."""

    percent: int


@dataclass(frozen=True, slots=True)
class Version:
    """The cluster version has risen: the engine may use the features up to this one, which all members know."""

    number: int


@dataclass(frozen=True, slots=True)
class Clock:
    """The wall clock of `peer` is `offset_us` ahead of the monotonic clock here."""

    peer: PeerId
    offset_us: int
    age_us_max: int = 0
    """The reading may be this old, and the true offset higher by as much."""


class Limits(NamedTuple):
    """The engine's limits. `config/limits.py` documents each, with both extremes."""

    window: int = 1024
    entangled_window: int = 8
    hold_ms: int = 400
    batch_commands: int = 4096
    batch_bytes: int = 1 << 20
    batch_inflight: int = 4
    batch_age_us: int = 1_000
    near_us: int = 5_000
    pending_commands: int = 1 << 16
    pending_bytes: int = 1 << 26
    lazy_us: int = 50_000
    patience_us: int = 1_000
    blocked_us: int = 20_000
    uncommitted_commands: int = 10_000
    sessions: int = 10_000
    session_idle_ms: int = 3_600_000
    reserve_bytes: int = 1 << 29
    checkpoint_bytes: int = 1 << 25
    log_bytes: int = 1 << 26
    away_bytes: int = 1 << 30
    snapshot_step_bytes: int = 1 << 14
    pull_sccs: int = 2_048
    freshness_ms: int = 1_000
    internal: InternalLimits = INTERNAL_LIMITS

    @classmethod
    def of(cls, **numbers: int) -> Limits:
        """Return the limits with these values. The names may be those of internal limits too."""
        internal = InternalLimits(**{name: numbers.pop(name) for name in InternalLimits._fields if name in numbers})
        return cls(**numbers, internal=internal)

    def numbers(self) -> dict[str, int]:
        """Return every limit by its name, as `of` takes them."""
        return {name: value for name, value in self._asdict().items() if name != "internal"} | self.internal._asdict()


DEFAULT_LIMITS: Final = Limits()
