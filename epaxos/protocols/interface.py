"""The one interface between a replication protocol and everything else. Read this first.

A protocol is a pure function of (state, event, now): it receives `Event`s through `Protocol.step` and answers with
`Effect`s, which are values. It never waits, reads a clock, touches a file or draws randomness it was not handed. The
engine (`epaxos/engine/`) carries the effects out and owns everything that is the same for every protocol: batching, the
durability gate, execution, the state machine, replies, timers.

**Duties of the engine** (what a protocol may rely on)

1. Effects are carried out in the order of the list; `Save`s reach the disk in that order, as one prefix.
2. A `Send` or `Decide` leaves only when every *urgent* `Save` emitted before it is durable, unless its `after`
   names an earlier mark. So the safe thing is the default, and any exception is visible in the protocol's source.
3. `Durable(mark)` arrives once everything saved up to `mark` is durable. The local disk is one more peer: a
   protocol counts its own vote when `Durable` says so, not when it emits the `Save`.
4. Messages may be lost, duplicated, delayed and reordered; `PeerUp`/`PeerDown` are hints, never facts. A message that
   some member may not know yet (`Message.since`) is lost.
5. `Executed` lists ids in the order they ran here, each exactly once in the life of the data directory.

**Duties of a protocol**

1. `Start` is the first event. What must survive a restart is what the protocol reads back through its `LogView`.
2. A record that a `Decide` rests on is saved before the `Decide` in the effect order.
3. An id is decided at most once per incarnation, and with the same payload and order everywhere and for ever.
4. Every batch proposed here is answered: by a `Decide` that carries it, or by `Settle`.
5. Whatever is sent and matters is sent again until answered: links lose.
6. `recall` and `memory` also work without `Start`, for executed ids: the engine reads closed epochs that way.
"""

from __future__ import annotations

import abc
import enum
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import ClassVar, Final, NamedTuple, Protocol as Interface, Self

from epaxos.accel import quick
from epaxos.command import Batch, Payload
from epaxos.errors import Rejected, Unknown
from epaxos.ids import BatchNumber, Frontier, InstanceId, ReplicaId, Vector
from epaxos.limits import INTERNAL_LIMITS, InternalLimits
from epaxos.messages import Message, value


@quick
class Now(NamedTuple):
    """The time of an event, in integer microseconds."""

    mono_us: int
    """Monotonic: for timers and durations only."""
    wall_us: int
    """Wall clock: for timestamps that other replicas compare; it may jump."""
    cluster_us: int = 0
    """The median of the replicas' wall clocks, as far as they are known; it may jump too. The engine fills it in."""
    version: int = 1
    """The cluster version in use. The engine fills it in."""


NEVER: Final = 1 << 63
"""Later than any time in microseconds."""

Order = Vector | int
"""Where a decision stands: its dependencies (leaderless) or its log index (total order)."""

Timer = Hashable
"""The name of a timer: any hashable value with a stable repr."""

NEWEST: Final = -1
"""`after=NEWEST`: everything urgent that was saved so far. The default, and the safe choice."""
NOTHING: Final = 0
"""`after=NOTHING`: leaves at once. Say in the source why nothing it reveals needs the disk."""


class LogView(Interface):
    """A synchronous, read-only view of the *durable* records. Keys and values are bytes, keys ordered."""

    def get(self, key: bytes) -> bytes | None: ...

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Every (key, value) with first <= key < last, in key order."""
        ...


# ---------------------------------------------------------------------------------------------------------- events


@value
class Start:
    """The first event. `incarnation` is 1 in the first life of this data directory, and greater in every later one.

    `executed` is what the durable apply marks say ran in earlier lives. The engine has applied it again already. The
    protocol decides again what its log holds as decided and `executed` lacks.
    """

    incarnation: int
    executed: Frontier
    floor: Order | None = None
    """As in `Checkpoint`, of the newest checkpoint that earlier lives executed. None before the first."""


@value
class Propose:
    """A batch of commands that clients of this replica submitted. `batch.name.origin` is its member id.

    At most as many batches are outstanding as `Credit` granted. Once `deadline_us` has passed, a batch that was
    certainly not applied is settled and never submitted again. A batch that has been sent may have been applied. It may
    be sent again until it is decided, if the protocol applies it once however many copies arrive (Raft).
    """

    batch: Batch
    deadline_us: int
    """Monotonic. The earliest deadline among its commands."""


@value
class Read:
    """Commands that only read. They are answered by `Serve` and not logged.

    `reads_apart` and `one_key_reads_since` say which reads of clients a protocol may get so. Every protocol gets
    questions of the engine in this form: up to where must this replica execute to have all that was answered before?
    A question may stay unanswered, since another one follows. Without answers the age of the state is unknown.
    """

    batch: Batch
    deadline_us: int
    """Monotonic. The latest deadline among its commands."""


@value
class Receive:
    """A message, decoded and checked against the table of messages. `peer` is authenticated by the handshake."""

    peer: ReplicaId
    message: Message
    epoch: int = 0
    """The sender's `Turn.epoch`. A protocol gets only the messages of its own epoch."""


@value
class Wake:
    """The timer of that name is due. It is no longer set."""

    timer: Timer


@value
class Durable:
    """Everything saved up to and including `mark` is on stable storage."""

    mark: int


@value
class PeerUp:
    """A link to `peer` was established: what was in flight before may be lost."""

    peer: ReplicaId


@value
class PeerDown:
    """The link to `peer` broke. The peer may be alive."""

    peer: ReplicaId


@value
class Rtt:
    """A measured round trip to `peer`, in microseconds."""

    peer: ReplicaId
    rtt_us: int


@value
class Executed:
    """These ids have executed here, in this order, since the last such event. NOPs count."""

    ids: tuple[InstanceId, ...]


@value
class Checkpoint:
    """A checkpoint has executed here: a command that conflicts with every other one.

    Everything up to `floor` is decided and has executed here. So it has at every replica that has executed the
    checkpoint. The checkpoint itself stands above its floor, and floors never fall.
    """

    floor: Order


@value
class Forget:
    """A majority has executed a checkpoint with this floor, this replica among them, and keeps the result on its disks.

    What is up to `floor` can leave the memory. Its records stay: other replicas may ask for the decisions, and
    consumers of the log read them by `recall`.
    """

    floor: Order


@value
class Delete:
    """The engine will read nothing up to `floor` again. The protocol deletes its records, a few at a time.

    A replica that still asks for them gets no answer. It fetches a snapshot.
    """

    floor: Order


@value
class Fetches:
    """While `is_active`, this replica fetches a snapshot. The protocol votes, but requests no missed decisions.

    They would share the links with the snapshot, which contains most of them.
    """

    is_active: bool


@value
class Install:
    """This replica was away for too long: `floor` is that of a checkpoint whose state it has fetched, and `memory` what
    the protocol of its source had to say (`Protocol.memory`).

    The protocol saves what its next life needs, urgently. That life begins when it is durable: this is the last event
    of the present one.
    """

    floor: Order
    memory: bytes


@value
class Blocked:
    """Execution has waited for these ids since before this turn. The protocol learns or recovers them.

    The event is repeated while the wait lasts, at most once per `limits.blocked_us`. The protocol paces its own
    requests.
    """

    ids: tuple[InstanceId, ...]


Event = (
    Start
    | Propose
    | Read
    | Receive
    | Wake
    | Durable
    | PeerUp
    | PeerDown
    | Rtt
    | Executed
    | Checkpoint
    | Forget
    | Delete
    | Fetches
    | Install
    | Blocked
)


# --------------------------------------------------------------------------------------------------------- effects


@value
class Save:
    """Put and delete durable records, atomically. `Durable(mark)` confirms it. Marks are numbered by the protocol.

    A save that is not `urgent` is written with the next sync, which the engine schedules, and nothing waits for it. It
    is for records whose loss is harmless, such as a follower's commit.
    """

    puts: tuple[tuple[bytes, bytes], ...]
    mark: int
    drops: tuple[bytes, ...] = ()
    urgent: bool = True


@value
class Send:
    """Send `message` to each of `peers` (never to oneself).

    A `piggybacked` one leaves with the next message of this replica, or after `limits.patience_us`. It is for news that
    others seldom wait for.
    """

    peers: tuple[ReplicaId, ...]
    message: Message
    after: int = NEWEST
    piggybacked: bool = False


@value
class Learn:
    """Tell the executor which keys this undecided id touches."""

    id: InstanceId
    batch: Batch


@value
class Decide:
    """`payload` is decided for `id`, at `order`. It may come from any replica's proposal.

    For a NOP, `order` is the zero vector, or the index.
    """

    id: InstanceId
    payload: Payload
    order: Order
    after: int = NEWEST


@value
class Serve:
    """The `Read` of that name may be answered once execution has reached `order` on the keys it touches.

    Whatever any client was told before the `Read` stands up to `order`.
    """

    name: BatchNumber
    order: Order


@value
class Settle:
    """The batch or read of that name will not be decided from here. It was certainly not applied, or the outcome is
    unknown."""

    name: BatchNumber
    outcome: Rejected | Unknown


@value
class Credit:
    """The protocol takes `n` more batches (I19). A negative `n` takes back credit that was not used."""

    n: int


@value
class Scheduled:
    """The proposed batch of that name has a time at which all replicas order it. More may follow on the same keys."""

    name: BatchNumber


@value
class SetTimer:
    """Send `Wake(timer)` at `at_us` (monotonic). It replaces an earlier setting of the same name."""

    timer: Timer
    at_us: int


@value
class ClearTimer:
    """Forget the timer of that name, if it is set."""

    timer: Timer


@value
class Note:
    """Report `event`, in snake_case, about `id`, for traces and counters. It costs little when nothing reads it."""

    event: str
    id: InstanceId | None = None
    detail: str = ""
    batch: Batch | None = None
    peer: ReplicaId | None = None
    """The event log adds "from" and the name of this replica."""
    is_urgent: bool = False
    """True if people should read it, whether they trace or not."""


@value
class Reconfigure:
    """Ask for a new epoch with the same voters and these `ProtocolConfig.options`. There is no answer.

    The engine ignores it below cluster version 3, and in epoch 0 unless all voters are connected.
    """

    options: bytes


Effect = Save | Send | Learn | Decide | Serve | Settle | Credit | Scheduled | SetTimer | ClearTimer | Note | Reconfigure


class Random(Interface):
    """The generator a protocol is handed; a fork of the seed in simulation."""

    def random(self) -> float: ...

    def randrange(self, start: int, stop: int, /) -> int: ...


class ProtocolConfig(NamedTuple):
    """The settings that every protocol gets."""

    me: ReplicaId
    n: int
    window: int
    """The window W: the most own batches that are submitted and not yet executed here."""
    retry_us: int
    """The round trip assumed for a link that was never measured, and the shortest time before a message is sent again.
    """
    preferred: ReplicaId | None = None
    """The replica that should lead, for a protocol that has a leader. None means any."""
    eager: bool = False
    """Recover needed instances without asking for them first, from the smallest legal quorum. For simulation only."""
    options: bytes = b""
    """Settings that only the protocol understands. They are the same at all voters, for the whole epoch."""
    origins: tuple[int, ...] = ()
    """The member id of each voter, if they are not 0 … n-1."""
    first: ReplicaId | None = None
    """After a change of epoch: the voter that campaigns without waiting for a timeout, if the protocol has a leader."""

    def origin(self, replica: ReplicaId) -> int:
        """Return the `BatchNumber.origin` of that voter's batches and reads."""
        return self.origins[replica] if self.origins else replica

    hold_us: int = 400_000
    """The longest time for which a contended batch is held. With 0 this replica schedules none."""
    limits: InternalLimits = INTERNAL_LIMITS


class Evidence(enum.Enum):
    """What the records of the survivors show of an id that none of them has executed."""

    COMMITTED = "committed"
    ACCEPTED = "accepted"
    PREACCEPTED = "preaccepted"
    MISSING = "missing"
    """The id exists, and no survivor has its batch."""


class Salvaged(NamedTuple):
    """A guess at a decision, for the executor."""

    id: InstanceId
    payload: Payload
    order: Order
    evidence: Evidence


class Protocol(abc.ABC):
    """A protocol at one replica. Subclasses hold the rules of one protocol and nothing else."""

    reads_apart: ClassVar[bool] = False
    """True if the protocol answers the read-only batches of clients without logging them (`Read` and `Serve`)."""
    one_key_reads_since: int = NEVER
    """Otherwise, the cluster version from which on it answers those so in which each command reads one key."""

    @abc.abstractmethod
    def step(self, now: Now, event: Event) -> list[Effect]:
        """Take one event and return the effects. Pure: the same state and event give the same effects."""

    @abc.abstractmethod
    def recall(self, id_: InstanceId) -> tuple[Payload, Order] | None:
        """Return the decision of `id_` from memory or the log, or None if this replica does not know one."""

    @abc.abstractmethod
    def memory(self, floor: Order, executed: Frontier) -> bytes:
        """Return what another replica must know to begin with a state that has `executed`, behind the checkpoint with
        that floor. It gets the bytes by `Install`."""

    @abc.abstractmethod
    def status(self) -> Mapping[str, object]:
        """Return counters and watermarks for people, JSON-able.

        `known` says how far the protocol has heard of anything, and `executed` how far that has run here, both in the
        protocol's own units. They are equal when everything is at rest.
        """

    def salvage(self, others: Sequence[Self], executed: Frontier) -> Iterator[Salvaged]:
        """Guess the decisions outside `executed`, from the logs of too few replicas to decide them (`epaxos recover`).

        None of the objects is started, and this one has executed the most. The executor must be able to order all the
        guesses. They keep every batch that was decided, if the survivors intersect every quorum.
        """
        raise NotImplementedError(f"{type(self).__name__} can only be recovered from a quorum")

    def obstacle(self) -> str:
        """Return why new commands must wait even with links to a majority, or an empty text. Only for reports."""
        return ""

    @abc.abstractmethod
    def digest(self) -> bytes:
        """Return a hash of the whole state, equal for equal states. The simulator and the model checker use it."""
