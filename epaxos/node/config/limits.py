"""Every limit of a replica, with its unit, its range, and what happens at both extremes.

`epaxos config explain` and `docs/reference/config.md` are printed from the metadata of the fields below.
"""

import dataclasses
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from epaxos.engine.submission import EVERYTHING, UNSET, Limits
from epaxos.errors import ConfigError
from epaxos.node.config.older import pickled_by_name
from epaxos.node.config.toml_lines import KeyPath

FRAME_BYTES_MAX: Final = 64 << 20
"""The highest `frame_bytes`. Links accept this size from every peer, since a peer may have a higher limit, or pass on
the batch of a replica that had one."""
FRAME_MARGIN_BYTES: Final = 128 << 10
"""The space in a frame besides its batch. The message around it, with its longest list of ids, takes less."""

COMMAND_MARGIN_BYTES: Final = 64
"""The space in a batch besides a command's key and value."""

SHARED_LIMITS: Final = (
    *("key_bytes", "value_bytes", "batch_bytes", "frame_bytes", "script_steps", "sessions", "session_idle_ms"),
)
"""The limits that decide which commands and messages a replica accepts, and how long it lets sessions live."""

_MIB: Final = 1 << 20


class BadValue(ConfigError):
    """A wrong value at `path`. `Config.parse` adds the line in the file."""

    def __init__(self, path: KeyPath, value: object, allowed: str) -> None:
        super().__init__(f"{dotted(path)} = {_shown(value)}: must be {allowed}")
        self.path = path


def dotted(path: KeyPath) -> str:
    """Return a path as people write it, without positions."""
    return ".".join(part for part in path if isinstance(part, str))


def _shown(value: object) -> str:
    """Return a value as in TOML, without the parts that may be a password in the wrong place."""
    match value:
        case None:
            return "(absent)"
        case bool():
            return str(value).lower()
        case str():
            return f'"…{value[value.rindex("@") :]}"' if "@" in value else f'"{value}"'
        case list():
            return f"[{', '.join(map(_shown, value))}]"
        case dict():
            return "{…}"
    return str(value)


class Range(NamedTuple):
    """The allowed values, both ends included."""

    low: int
    high: int
    unit: str
    word: str = ""
    """A text that may stand for `high`."""

    @property
    def or_word(self) -> str:
        """The end of a sentence that lists the allowed values."""
        return self.word and f', or "{self.word}"'


class LimitDoc(NamedTuple):
    """One limit, explained."""

    name: str
    default: int | None
    range: Range
    bounds: str
    """A description of the quantity that the setting limits."""
    too_small: str
    """The effect of a value near the low end."""
    too_large: str
    """The effect of a value near the high end."""
    advanced: bool = False
    """True if the setting only tunes a mechanism, and its default suits nearly every cluster."""


def _limit(
    default: int | None, allowed: Range, *, bounds: str, too_small: str, too_large: str, advanced: bool = False
) -> Any:
    """Return a field of `LimitsConfig` with its explanation as metadata."""
    about = {**allowed._asdict(), "default": default, "bounds": bounds, "too_small": too_small, "too_large": too_large}
    return field(default=default, metadata={**about, "advanced": advanced})


@pickled_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class LimitsConfig:
    """Every limit of a replica. The metadata of each field has its unit, range, default and effects."""

    window: int = _limit(
        1024,
        Range(1, 1 << 16, "batches"),
        bounds="the most unexecuted batches that this replica may have proposed; Raft allows as many again for reads",
        too_small="one wide-area round trip for every `window` batches: throughput falls on long links",
        too_large="a partitioned site leaves this much undecided work, which the other sites recover",
        advanced=True,
    )
    entangled_window: int = _limit(
        8,
        Range(1, 1 << 16, "batches"),
        bounds="the most unexecuted batches that this replica may have on one contended key; eight times as many if "
        "they are scheduled (`hold_ms`)",
        too_small="commands on a hot key wait although the key could take more",
        too_large="if a key gets commands faster than they execute, none of them executes before the load falls",
        advanced=True,
    )
    hold_ms: int = _limit(
        400,
        Range(0, 10_000, "milliseconds"),
        bounds="how long EPaxos may hold a batch on a contended key, so that all replicas see such batches in one "
        "order; 0 turns this scheduling off and gives classic EPaxos",
        too_small="below the longest one-way delay, commands on a hot key take several round trips",
        too_large="a wrong clock or a slow replica delays commands on a hot key by up to this much",
        advanced=True,
    )
    batch_commands: int = _limit(
        4096,
        Range(1, 1 << 16, "commands"),
        bounds="commands in one batch",
        too_small="more instances for the same commands, and each instance has a fixed cost",
        too_large="one command waits for the execution of thousands that share its batch",
        advanced=True,
    )
    batch_bytes: int = _limit(
        _MIB,
        Range(4 << 10, 32 * _MIB, "bytes"),
        bounds="packed size of one batch; the largest command fits it. A transaction may have eight times as much",
        too_small="large values are refused, and batches are small",
        too_large="one batch fills a slow link and blocks later messages",
    )
    batch_inflight: int = _limit(
        4,
        Range(1, 1 << 16, "batches"),
        bounds="this replica's undecided batches; from it on commands gather, among far replicas for a growing gap",
        too_small="commands wait although the link is idle: `batch_age_us` is added to most",
        too_large="small batches under load: more instances, fewer commands a second",
        advanced=True,
    )
    batch_age_us: int = _limit(
        1_000,
        Range(0, 1_000_000, "microseconds"),
        bounds="how long a command may wait to share a batch while `batch_inflight` batches are undecided. Among far"
        " replicas each further batch adds twice that, and 0 turns the gap off",
        too_small="every turn closes a batch: small batches under load",
        too_large="the wait adds to every latency as soon as the replica is busy",
        advanced=True,
    )
    near_us: int = _limit(
        5_000,
        Range(0, 1_000_000, "microseconds"),
        bounds="the round trip to all peers below which, under load, a batch waits for the decision of the last",
        too_small="small batches under load: fewer commands a second",
        too_large="commands wait for a round trip although the CPU is idle",
        advanced=True,
    )
    pending_commands: int = _limit(
        1 << 16,
        Range(1, 1 << 22, "commands"),
        bounds="commands accepted from clients and not yet in a batch; above it clients get BUSY",
        too_small="short bursts are refused",
        too_large="commands queue for longer than their clients wait",
        advanced=True,
    )
    pending_bytes: int = _limit(
        64 * _MIB,
        Range(64 << 10, 1 << 32, "bytes"),
        bounds="the size of the commands that `pending_commands` counts",
        too_small="as `pending_commands`, for large values",
        too_large="memory for waiting commands",
        advanced=True,
    )
    flight_bytes: int = _limit(
        0,
        Range(0, 1 << 32, "bytes"),
        bounds="the bytes that this replica proposes after its oldest undecided batch; 0 is no bound. On narrow links, "
        "set what a link carries in a second",
        too_small="links idle, and large commands time out in the queue",
        too_large="a burst delays everything else that this replica sends",
    )
    lazy_us: int = _limit(
        50_000,
        Range(0, 1_000_000, "microseconds"),
        bounds="how long a record that is not urgent may wait to share another record's sync",
        too_small="a sync for each such record, which delays urgent ones",
        too_large="after a crash more decisions are fetched again from the other replicas",
        advanced=True,
    )
    patience_us: int = _limit(
        1_000,
        Range(0, 1_000_000, "microseconds"),
        bounds="how long a commit notification waits to piggyback on another message. Among far replicas only"
        " those of hot keys wait",
        too_small="each single command wakes the other replicas once more",
        too_large="conflicting commands of other replicas wait for the notification",
        advanced=True,
    )
    blocked_us: int = _limit(
        20_000,
        Range(1_000, 10_000_000, "microseconds"),
        bounds="how often the protocol is told which ids execution waits for",
        too_small="requests for decisions that are already in flight",
        too_large="a lost decision is requested late: conflicting commands stall for that long",
        advanced=True,
    )
    retry_ms: int = _limit(
        100,
        Range(1, 60_000, "milliseconds"),
        bounds="the round trip assumed for an unmeasured peer, and the shortest retransmission timeout",
        too_small="everything is sent twice on links slower than this",
        too_large="a lost message costs this much",
        advanced=True,
    )
    election_round_trips: int = _limit(
        5,
        Range(2, 100, "round trips"),
        bounds="how long a leader may be silent, in a replica's longest round trips of at least `retry_ms` each; an "
        "election begins after one to two times this; EPaxos has no leader and ignores it",
        too_small="a short pause of the leader or of its links causes an election, during which all commands wait",
        too_large="all commands wait that long when the leader freezes or its machine dies",
        advanced=True,
    )
    frame_bytes: int = _limit(
        2 * _MIB,
        Range((4 << 10) + FRAME_MARGIN_BYTES, FRAME_BYTES_MAX, "bytes"),
        bounds=f"one frame with a full batch of this replica; at least batch_bytes + {FRAME_MARGIN_BYTES}",
        too_small="does not start: a full batch would not fit",
        too_large="nothing: every replica accepts frames of up to 64 MiB from its peers",
    )
    link_queue_bytes: int = _limit(
        64 * _MIB,
        Range(_MIB, 1 << 32, "bytes"),
        bounds="bytes waiting for one peer, above which new messages to that peer are dropped and retransmitted later; "
        "and bytes from all peers that wait for the engine, above which the links are not read",
        too_small="messages are dropped on a long link that works",
        too_large="memory, once for every peer that has stopped reading, and once for a replica that falls behind",
        advanced=True,
    )
    inbox_messages: int = _limit(
        4096,
        Range(16, 1 << 20, "messages"),
        bounds="messages from peers that wait for the engine; above it the links are not read",
        too_small="links are blocked while the engine is idle",
        too_large="memory, and a slow replica works on messages that have since been retransmitted",
        advanced=True,
    )
    request_timeout_ms: int = _limit(
        10_000,
        Range(10, 3_600_000, "milliseconds"),
        bounds="how long a client's command may take before its outcome is reported as unknown",
        too_small="commands are reported as unknown that would have been answered",
        too_large="clients hang for that long when no quorum is reachable",
    )
    key_bytes: int = _limit(
        65_535,
        Range(1, 65_535, "bytes"),
        bounds="the size of one key",
        too_small="commands with longer keys are refused",
        too_large="keys of this size are copied into every dependency check of their batch",
    )
    value_bytes: int = _limit(
        896 << 10,
        Range(1, 32 * _MIB, "bytes"),
        bounds="the size of one value; a key and a value together fit a batch",
        too_small="commands with longer values are refused",
        too_large="one value blocks every other command of its site while it crosses the slowest link",
    )
    script_steps: int = _limit(
        30_000_000,
        Range(10_000, 1 << 32, "steps"),
        bounds="the work of one Lua script, which is undone above it; beyond the default, its memory grows in step",
        too_small="a queue cannot remove its old jobs: BullMQ needs 300 to 500 steps for each",
        too_large="a script that never ends holds every replica for longer, also when a restart runs it again",
    )
    pipeline_commands: int = _limit(
        1024,
        Range(1, 1 << 16, "commands"),
        bounds="commands read from one connection before some of them are answered",
        too_small="a pipelining client gets a round trip for every few commands",
        too_large="one connection can fill the queue that all share",
        advanced=True,
    )
    client_reply_bytes: int = _limit(
        _MIB,
        Range(1 << 10, 1 << 30, "bytes"),
        bounds="replies waiting for one client; above it the connection is not read",
        too_small="a pipelining client is read in bursts",
        too_large="memory, once for every client that sends and never reads",
        advanced=True,
    )
    client_output_bytes: int = _limit(
        256 * _MIB,
        Range(64 << 10, 1 << 36, "bytes"),
        bounds="replies waiting for one client, those of commands in flight included; above it the connection is "
        "closed, unless it waits for a single reply",
        too_small="a client that pipelines reads of large values is disconnected although it reads",
        too_large="memory, for a client that pipelines reads of large values and never reads the replies",
    )
    client_output_total_bytes: int = _limit(
        1 << 30,
        Range(64 << 10, 1 << 40, "bytes"),
        bounds="replies waiting for all clients together; above it the connection with the most is closed",
        too_small="a client that requests much is disconnected although it reads, because others do not",
        too_large="memory, for many clients that pipeline reads of large values and never read the replies",
    )
    connections: int = _limit(
        1 << 14,
        Range(1, 1 << 20, "connections"),
        bounds="client connections at one replica; further ones get an error and are closed",
        too_small="clients are refused by an idle replica",
        too_large="file descriptors: a replica raises its limit (`ulimit -n`) as far as it may, or takes fewer clients",
    )
    handshake_timeout_ms: int = _limit(
        5_000,
        Range(10, 600_000, "milliseconds"),
        bounds="how long the handshake of a new link between replicas, or a client's TLS handshake, may take",
        too_small="links over long distances never come up",
        too_large="connections that send nothing hold a socket for this long",
        advanced=True,
    )
    reconnect_max_ms: int = _limit(
        1_000,
        Range(10, 600_000, "milliseconds"),
        bounds="the longest backoff between two attempts to reach a peer; the backoff doubles up to it",
        too_small="many attempts a second to reach a peer that is down",
        too_large="a peer that returns is reached this much later, and a new cluster of one replica starts later",
        advanced=True,
    )
    uncommitted_commands: int = _limit(
        10_000,
        Range(1, 1 << 22, "commands"),
        bounds="commands applied since the last commit of a state machine's own database; above it execution waits for "
        "a sync of the write-ahead log",
        too_small="a wait and a commit for every few commands",
        too_large="under steady load the database falls behind, and a restart replays this many commands",
        advanced=True,
    )
    sessions: int = _limit(
        10_000,
        Range(1, 1 << 20, "sessions"),
        bounds="sessions of the cluster, all replicas together; a further one is refused until an idle one expires",
        too_small="clients get BUSY when they open a session",
        too_large="memory at every replica for the results of clients that never come back",
    )
    session_idle_ms: int = _limit(
        3_600_000,
        Range(100, 30 * 86_400_000, "milliseconds"),
        bounds="how long a session without a command is kept; with too many sessions, a tenth of that",
        too_small="a client that pauses finds its session closed, and an unknown outcome stays unknown",
        too_large="sessions of clients that never come back are kept",
    )
    memory_bytes: int = _limit(
        0,
        Range(0, 1 << 46, "bytes"),
        bounds="the memory of a replica's process; at the limit, writes are refused while reads and deletes go on. "
        "0 means two thirds of what the cgroup, the rlimits or the machine allow, and no limit for a StateMachine",
        too_small="writes are refused while much memory is free",
        too_large="the system ends the replica first, and probably its peers too",
    )
    map_bytes: int = _limit(
        1 << 36,
        Range(16 * _MIB, 1 << 46, "bytes"),
        bounds="the maximum size of the data directory; its memory map begins at 1 GiB and doubles as it fills",
        too_small="writes are refused although the disk has free space",
        too_large="the data may fill the disk, which other programs use too",
    )
    reserve_bytes: int = _limit(
        1 << 29,
        Range(_MIB, 1 << 40, "bytes"),
        bounds="free space, on the disk and below map_bytes, reserved for reads and the commands of other replicas; "
        "with less, writes of clients are refused. Deletes and large snapshots may use half of it. "
        "At most a quarter of the disk and of map_bytes",
        too_small="a burst of writes fills the disk before the replica notices, and reads wait as well",
        too_large="writes are refused while much of the disk is free",
    )

    checkpoint_bytes: int = _limit(
        32 * _MIB,
        Range(64 << 10, 1 << 46, "bytes"),
        bounds="how much the log grows between two checkpoints; at least by the size of the last snapshot. Unless this "
        "is below the default, commands of 512 bytes or more get eight times the snapshot, up to 128 MiB",
        too_small="checkpoints are frequent, and commands in flight during one take an extra round trip",
        too_large="more disk and memory, and slower restarts: the commands after the last snapshot are replayed",
        advanced=True,
    )
    snapshot_step_bytes: int = _limit(
        16 << 10,
        Range(4 << 10, 64 * _MIB, "bytes"),
        bounds="how much of a snapshot is written every 4 ms while commands run; 16 times as much in each turn of an "
        "idle replica, and after a grace twice as much as the log grows",
        too_small="snapshots take long, and the log is not compacted until a majority has one",
        too_large="every command waits for several milliseconds while a snapshot is written",
        advanced=True,
    )
    pull_sccs: int = _limit(
        2_048,
        Range(16, 1 << 16, "SCCs"),
        bounds="the strongly connected components, mostly single batches, that a learner is sent in one round trip",
        too_small="a distant learner falls behind a busy cluster, and cannot be promoted",
        too_large="commands at the source wait while it reads them from its log",
        advanced=True,
    )
    log_bytes: int | Literal["all"] | None = _limit(
        None,
        Range(0, EVERYTHING, "bytes", "all"),
        bounds="how much of the log is retained for `replica.log()`, and handed on to new disks and backups. Unset, "
        "a plain log retains all, and any other replica 64 MiB",
        too_small="a consumer that pauses finds that entries are gone",
        too_large="the retained entries use disk space, and make fetches and backups larger",
    )

    away_bytes: int = _limit(
        1 << 30,
        Range(0, 1 << 46, "bytes"),
        bounds="how much of the log is retained for a replica that is down; it gets a snapshot if it misses more",
        too_small="a replica that was down briefly has to fetch the whole state",
        too_large="the log uses disk space while a replica is down",
    )

    scrub_ms: int = _limit(
        86_400_000,
        Range(1_000, 1 << 32, "milliseconds"),
        bounds="the time between two checks of all stored records, and between two comparisons of an idle state",
        too_small="the disk is read all the time, and an idle replica writes snapshots",
        too_large="damage stays unnoticed until other replicas have some too",
    )

    freshness_ms: int = _limit(
        1_000,
        Range(1, 3_600_000, "milliseconds"),
        bounds="the interval between two freshness reads, while clients use stale reads",
        too_small="more messages between the replicas",
        too_large="stale reads overstate the age of the state",
        advanced=True,
    )

    def __post_init__(self) -> None:
        for limit in explain_limits():
            _check_limit(limit, getattr(self, limit.name))
        for name, least, why in self._relations():
            if getattr(self, name) < least:
                raise BadValue(("limits", name), getattr(self, name), f"at least {least}: {why}")

    def _relations(self) -> Iterator[tuple[str, int, str]]:
        """Yield (field, least value, reason) for the limits that depend on others."""
        yield (
            "batch_bytes",
            self.key_bytes + self.value_bytes + COMMAND_MARGIN_BYTES,
            "a key (key_bytes) and a value (value_bytes) fit it",
        )
        yield (
            "frame_bytes",
            self.batch_bytes + FRAME_MARGIN_BYTES,
            f"batch_bytes + {FRAME_MARGIN_BYTES} for the message",
        )
        yield "pending_bytes", self.batch_bytes, "one full batch (batch_bytes)"
        yield "link_queue_bytes", self.frame_bytes, "one full frame (frame_bytes)"

    @property
    def transaction_bytes(self) -> int:
        """The packed size of the largest transaction. Above `batch_bytes` it has a batch to itself.

        The other writes of its site wait while it travels. 8 MiB take 7 s at 10 Mbit/s, and more would time out there.
        """
        queue_bytes = min(self.pending_bytes, self.link_queue_bytes - FRAME_MARGIN_BYTES)
        return min(8 * self.batch_bytes, 32 * _MIB, queue_bytes)

    def memory_warning(self) -> str:
        """Return a warning if `memory_bytes` seems to be in another unit. Older files must still load."""
        if not 0 < self.memory_bytes < 32 * _MIB:
            return ""
        return (
            f"limits.memory_bytes = {self.memory_bytes} may stop all writes: an empty replica needs about 32 MiB. "
            "The unit is bytes, and 0 is the default"
        )

    def reserve_warning(self) -> str:
        """Return a warning if `reserve_bytes` is too small to protect the disk. Older files must still load."""
        if self.reserve_bytes >= 16 * _MIB:
            return ""
        return (
            f"limits.reserve_bytes = {self.reserve_bytes} is below 16 MiB. A snapshot or a burst of writes may fill "
            "the disk before the replica notices, and it may then not start"
        )

    def engine(self) -> Limits:
        """Return the limits that the engine enforces."""
        numbers = {name: getattr(self, name) for name in Limits._fields if name != "internal"}
        numbers["log_bytes"] = {None: UNSET, "all": EVERYTHING}.get(numbers["log_bytes"], self.log_bytes)
        return Limits(**numbers)

    @property
    def retry_us(self) -> int:
        """`retry_ms` in the unit of the protocols."""
        return self.retry_ms * 1_000


def explain_limits() -> tuple[LimitDoc, ...]:
    """Return every limit, in the order of the file."""
    docs = []
    for each in dataclasses.fields(LimitsConfig):
        about = each.metadata
        allowed = Range(about["low"], about["high"], about["unit"], about["word"])
        texts = about["bounds"], about["too_small"], about["too_large"]
        docs.append(LimitDoc(each.name, about["default"], allowed, *texts, about["advanced"]))
    return tuple(docs)


def _check_limit(limit: LimitDoc, value: object) -> None:
    low, high, unit, word = limit.range
    if (value is None and limit.default is None) or (word and value == word):
        return
    if type(value) is not int or not low <= value <= high:
        raise BadValue(("limits", limit.name), value, f"an integer from {low} to {high} ({unit}){limit.range.or_word}")
