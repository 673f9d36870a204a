"""One simulated replica: a whole engine with its disk, its clocks and its inbox, through many incarnations.

It does for the engine what the node does in production. It collects inputs, calls `turn` when there are some or the
engine asked for it, and passes writes to the disk and messages to the network.
"""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any, Final, NamedTuple, Protocol as Interface

from epaxos.engine.core import Engine
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.submission import Backlog, Damaged, Limits, Submit, Synced, Version
from epaxos.engine.turn import Input, Turn
from epaxos.errors import LogTruncated, Rejected, StorageError
from epaxos.ids import Lane, PeerId, ReplicaId
from epaxos.internal_limits import INTERNAL_LIMITS
from epaxos.machines.interface import BatchMachine, Database, DescribedMachine, in_force
from epaxos.machines.opaque import OpaqueMachine
from epaxos.messages import Kept, Message, Part
from epaxos.protocols.execution.interface import Executor
from epaxos.protocols.interface import Erases, Event, LogView, Now, PeerDown, Protocol, Receive
from epaxos.protocols.registry import PROTOCOLS, Factory, spec_of
from epaxos.storage.damage import CorruptKey, SpoiledRecord
from epaxos.storage.identity import NEWEST_VERSION, OLDEST_VERSION
from epaxos.storage.interface import BatchSeq, WriteBatch
from epaxos.storage.memory import MemoryDisk
from epaxos.testing.byhand import LETTERS, SECRET, site_of
from epaxos.testing.checkers.record import Applied, Incarnation, Record
from epaxos.testing.corruption import CorruptLog, Flaw, Flaws, lose_cache, overwrite
from epaxos.testing.events import DiskSpace
from epaxos.testing.invariants import Watch
from epaxos.testing.invariants.common.duties import check_effects
from epaxos.testing.invariants.probes import WatchedErasingProtocol, WatchedMachine, WatchedProtocol, witnessed
from epaxos.testing.sim.epochs import WatchedEpoch
from epaxos.testing.sim.event_trace import EventTrace
from epaxos.testing.sim.faults import COMMITTED_VIEW, DAMAGE, DATABASE, Swarm
from epaxos.testing.sim.processors import Processors
from epaxos.testing.sim.random_streams import RandomStreams, between, chance, pick
from epaxos.testing.sim.trace import Trace
from epaxos.testing.tolerated import Tolerated

FULL: Final = ("for clients", "for all", "for good")
"""How full a disk can be. Clients may not write, or syncs wait as well, or the replica dies of it."""

BEGAN_US: Final = 1_800_000_000_000_000
"""The right time at the beginning of every run, in microseconds since 1970."""

SYNC_MIN_US: Final = 20
_MILLION: Final = 1_000_000
_CONSUMES: Final = 0.01
"""How often the consumer of the log reads, as a share of the turns after which it could."""
_ENTRIES_MAX: Final = 7
"""The number of entries that a consumer reads at a time. It is small, so that it stops inside of batches."""


class Commit(NamedTuple):
    """The content of a database at one commit."""

    sccs: int
    state: tuple[bytes, ...]
    log: tuple[Applied, ...]
    """The execution log of the machine at that commit."""


class WatchedDatabase(Database):
    """The database of one replica, through many incarnations. Any crash may set it back to an earlier commit, or empty
    it."""

    def __init__(self, rng: Random, watch: Watch, *, commits_before_view: bool) -> None:
        self.commits_before_view = commits_before_view
        self._rng = rng
        self._watch = watch
        self._commits: list[Commit] = []
        self._incarnation: Incarnation
        self._machine: WatchedMachine

    def open(self, incarnation: Incarnation, machine: WatchedMachine) -> None:
        """Begin an incarnation, and give the new machine the state that the crash has left."""
        self._incarnation, self._machine, machine.on_frozen = incarnation, machine, self.on_frozen
        lost = min(len(self._commits), pick(self._rng, (0, 0, 0, 1, 2, 5, 20, len(self._commits))))
        del self._commits[len(self._commits) - lost :]
        if self._commits:
            machine.resume(self._commits[-1].state, self._commits[-1].log)

    def committed(self) -> int:
        return self._commits[-1].sccs if self._commits else 0

    def commit(self, sccs: int) -> None:
        for hook in self._watch.committed:
            hook(self._incarnation, sccs)
        self._commits.append(Commit(sccs, tuple(self._machine.save()), tuple(self._machine.log)))

    def on_frozen(self) -> None:
        """Report what the machine has run beyond the last commit, if its view would show only that commit."""
        committed = len(self._commits[-1].log) if self._commits else 0
        for hook in self._watch.viewed if self.commits_before_view else ():
            hook(self._incarnation, len(self._machine.log) - committed)


class Surroundings(Interface):
    """The parts of the simulated run that a node uses."""

    n: int
    founding: Configuration
    build: Factory
    make_machine: Callable[[], BatchMachine]
    rngs: RandomStreams
    swarm: Swarm
    trace: Trace
    event_trace: EventTrace | None
    record: Record
    watch: Watch
    now_us: int
    sync_us: int
    stuck: float
    stuck_us: tuple[int, int]
    loses_writes: bool
    processors: Processors | None
    watches_versions: bool
    tells_clocks: bool

    def limits_of(self, node: Node) -> Limits:
        """Return the limits with which `node` starts."""

    def at(self, at_us: int, what: Callable[..., None], *args: Any) -> None:
        """Call `what(*args)` at that moment of simulated time."""

    def after(self, delay_us: int, what: Callable[..., None], *args: Any) -> None:
        """Call `what(*args)` after that time."""

    def send(self, source: Node, peers: tuple[ReplicaId, ...], message: Message) -> None:
        """Carry `message` from `source` to each of `peers`."""

    def received(self, protocol: Protocol, message: Message) -> None:
        """Take note that `protocol` is about to take `message`."""

    def epoch_of(self, configuration: Configuration) -> WatchedEpoch:
        """Return the invariants of an epoch."""

    def announce(self, node: Node) -> None:
        """Tell the peers of `node` its new epoch."""

    def noted(self, node: Node, event: str) -> None:
        """Take note of an event that the protocol of `node` reports."""

    def kill(self, node: Node, lasts_us: int) -> None:
        """Crash `node`, and restart it after that time."""


class Node:
    """One replica of the run. It has an engine only while it is `up`."""

    engine: Engine
    epoch: WatchedEpoch
    machine: WatchedMachine

    def __init__(self, world: Surroundings, me: ReplicaId) -> None:
        self.me = me
        self.up = False
        self.incarnation = Incarnation(me, 0)
        self.disk = MemoryDisk()
        self.flaws: Flaws = {}
        """The damaged records, until they are written again."""
        self.repaired: set[bytes] = set()
        """Those that it has reported as repaired."""
        self.withheld: set[bytes] = set()
        """Those that it has tried to read for a peer."""
        self._is_starting = False
        """True until the end of an incarnation's first turn, in which the protocol reads its records."""
        self._reads_for_peers = False
        self.database: WatchedDatabase | None = None
        """The database of this replica's machine, if machines have databases."""
        self.version = OLDEST_VERSION if world.swarm.upgraded_us else NEWEST_VERSION
        """The cluster version, as this replica has it on its disk."""
        self.linked: dict[ReplicaId, Incarnation] = {}
        """The peers that this replica has links to, and the incarnation of each. It cannot send to others."""
        self.notes: Counter[str] = Counter()
        self.turns = 0
        self._protocols: list[WatchedProtocol] = []
        self.resumed = 0
        """The number of incarnations that began from a snapshot."""
        self.was_full = False
        """True once its disk has run out of free space."""
        self.installed = 0
        """The number of incarnations that ended because the state of a peer had arrived."""
        self.delivered = 0
        """The highest cursor that the consumer of the log may read up to."""
        self._cursor = 0
        self._world = world
        self._trace = world.trace
        self._event_trace = world.event_trace
        self._swarm = world.swarm
        self._turn_us = world.swarm.turn_us
        self._inputs_max = world.swarm.inputs_max
        self._disk_rng = world.rngs["disk"]
        self._clock_rng = world.rngs["clock"]
        self._inbox: list[Input] = []
        self._unread: list[Receive] | None = None
        """The messages that have arrived while the engine takes none; None while it does."""
        self._backlog_percent = 0
        self._awaited_commands = 0
        """The commands that may still arrive without a turn. See `Turn.awaited_commands`."""
        self._turn_at: int | None = None
        self._calls: set[int] = set()
        """The times of calls of `_turn` that are scheduled. A superseded time may become valid again."""
        self._paused_until = 0
        self._syncing = False
        self._is_hung = False
        self._stalled_until = 0
        self._restarts_cleanly = False
        """True while it installs a snapshot after the faults have ended. That restart loses no write."""
        self.lag_us = 0
        """The additional time of each sync."""
        self._full = ""
        """How full the disk is, as in `FULL`, or an empty text."""
        self._full_for_us = 0
        self._pace = _MILLION + world.swarm.clock_ppm[me]
        """How far its clocks advance in a million microseconds."""
        self._mono_offset_us = 0
        self._wall_offset_us = BEGAN_US
        self.has_clock_device = False
        """True if its engine gets a third clock, which never stands still."""

    # -- clocks

    def mono_us(self, now_us: int) -> int:
        """Return the monotonic time of this incarnation at a moment of simulated time."""
        return self._mono_offset_us + now_us * self._pace // _MILLION

    def wall_us(self, now_us: int) -> int:
        """Return the time of its wall clock at a moment of simulated time."""
        return now_us + self._wall_offset_us

    def clocks(self, now_us: int) -> Now:
        """Return what its clocks show at a moment of simulated time."""
        device_us = BEGAN_US + now_us if self.has_clock_device else 0
        return Now(self.mono_us(now_us), self.wall_us(now_us), device_us=device_us)

    def when(self, mono_us: int) -> int:
        """Return the first moment of simulated time at which the clock shows at least `mono_us`."""
        return -((self._mono_offset_us - mono_us) * _MILLION // self._pace)  # rounded up

    def jump(self, by_us: int) -> None:
        """Move the wall clock."""
        self._wall_offset_us += by_us

    def hold_back(self, by_us: int) -> None:
        """Set the monotonic clock back, as if it had stood still for that time. It must have been paused as long."""
        self._mono_offset_us -= by_us * self._pace // _MILLION

    # -- incarnations

    def start(self) -> None:
        """Start an incarnation from what the disk holds. One that a damaged record ends is followed by the next."""
        self._is_starting = True
        lose_cache(self.flaws)
        for key in [key for key, flaw in self.flaws.items() if flaw is Flaw.KEY]:  # as by `storage/file_check.py`
            self._refuse(key, Tolerated.REFUSED_START)
        while not self.up:
            try:
                self._start()
            except SpoiledRecord as error:
                self._refuse(error.key, Tolerated.REFUSED_START)

    def _start(self) -> None:
        world = self._world
        self.incarnation = incarnation = Incarnation(self.me, self.incarnation.number + 1)
        # the monotonic clock of a machine starts anew when it is switched on
        self._mono_offset_us = between(self._clock_rng, 0, 10**9)
        swarm = self._swarm
        inner = world.make_machine()
        self.machine = WatchedMachine(world.record, world.watch, incarnation, inner)
        # A replicated object skips the reads of other replicas, so that their logs could not be compared.
        opaque = inner if isinstance(inner, OpaqueMachine) and not isinstance(inner.machine, DescribedMachine) else None
        if world.watches_versions:
            self.machine.version = lambda: (
                self.engine.applier.sessions.machine_version if opaque is None else in_force(opaque.machine)
            )
        if DATABASE in swarm.kinds:
            self.database = self.database or WatchedDatabase(
                world.rngs[f"database.{self.me}"], world.watch, commits_before_view=COMMITTED_VIEW in swarm.kinds
            )
            self.database.open(incarnation, self.machine)
        self.engine = Engine(
            me=PeerId(self.me),
            founding=world.founding if self.me < world.founding.n else None,
            incarnation=incarnation.number,
            build=self._build,
            machine=self.machine,
            database=self.database,
            log=CorruptLog(self.disk, self.flaws, self._met) if DAMAGE in swarm.kinds else self.disk,
            opaque=opaque,
            limits=world.limits_of(self),
            secret=SECRET,
            peer_of=lambda member: PeerId(site_of(member)),
            has_clocks=world.tells_clocks,
        )
        self._enter(self.engine.configuration or world.founding)
        for _ in self.engine.replay():
            pass
        self.machine.replaying = False
        self.resumed += self.engine.checkpoints.snapshots.manifest is not None
        self.up = True
        if self._event_trace is not None:
            self._event_trace.began(incarnation, self.mono_us(world.now_us))
        self._schedule(world.now_us)
        if self.version > OLDEST_VERSION:
            self.put(Version(self.version))

    def _build(self, configuration: Configuration, lane: Lane, log: LogView) -> tuple[Protocol, Executor]:
        world, swarm, epoch = self._world, self._swarm, self._world.epoch_of(configuration)
        preferred = None if swarm.preferred is None else LETTERS[swarm.preferred]
        config = configuration.settings(lane, window=swarm.limits.window, retry_us=swarm.retry_us, preferred=preferred)
        config = config._replace(eager=swarm.eager, hold_us=swarm.limits.hold_ms * 1_000, limits=swarm.limits.internal)
        config = config._replace(election_round_trips=swarm.limits.election_round_trips)
        is_first = configuration.protocol == world.founding.protocol
        build = world.build if is_first else spec_of(configuration.protocol).build
        protocol, executor = build(config, world.rngs[f"core.{self.me}"], log)
        incarnation = Incarnation(lane, self.incarnation.number)
        received = world.received if is_first else lambda *_: None
        returned = None if configuration.protocol in PROTOCOLS else self._on_foreign_step
        watched = WatchedErasingProtocol if isinstance(protocol, Erases) else WatchedProtocol
        self._protocols.append(watched(protocol, received, incarnation, epoch.watch, returned))
        return self._protocols[-1], witnessed(incarnation, executor, self.machine, epoch.watch, epoch.decided)

    def _on_foreign_step(self, incarnation: Incarnation, event: Event, effects: object) -> None:
        """Show a step of a package's protocol in the trace, and check its result. Raises Violation."""
        if self._trace.verbose:
            self._trace.detail(f"{incarnation} steps {event} -> {effects}")
        check_effects(incarnation, event, effects)

    def _enter(self, configuration: Configuration) -> None:
        epoch = self._world.epoch_of(configuration)
        left = getattr(self, "epoch", epoch)
        if left is not epoch and self.me in left.lanes:
            left.voters[left.lanes[self.me]].leave()
        self.epoch = epoch

    @property
    def executor(self) -> Executor:
        """The executor of the present epoch."""
        return self.engine.executor

    @property
    def serves(self) -> bool:
        """True if it is up, and a voter."""
        return self.up and self.engine.lane is not None

    @property
    def steps(self) -> int:
        """The number of events that its protocols took, in all incarnations."""
        return sum(protocol.steps for protocol in self._protocols)

    def crash(self, *, forgets: bool) -> None:
        """Crash. Unsynced writes may be lost, or are lost for certain with `forgets`."""
        unsynced = len(self.disk.unsynced)
        loses = self._world.loses_writes and not self._restarts_cleanly
        self._restarts_cleanly = False
        keep = 0 if forgets else between(self._disk_rng, 0, unsynced) if loses else unsynced
        self.disk = self.disk.crash(keep)
        self.up = False
        self._syncing = self._is_hung = False
        self._turn_at = None
        self._calls.clear()
        self._paused_until = self._stalled_until = 0
        self._inbox.clear()
        self._unread = None
        self._backlog_percent = self._awaited_commands = 0
        self._full = ""
        self.linked.clear()
        self._trace.line(f"{self._world.now_us} {self.incarnation} dies, {keep} of {unsynced}")
        if self._event_trace is not None:
            self._event_trace.died(self.me, keep)

    def pause(self, until_us: int) -> None:
        """Take no turn before then."""
        self._paused_until = max(self._paused_until, until_us)

    @property
    def runs(self) -> bool:
        """True if it is up and not paused, so that it sends pings."""
        return self.up and self._paused_until <= self._world.now_us

    def resume(self) -> None:
        """End every pause."""
        self._paused_until = 0
        if self.up:
            self._schedule(self._world.now_us)

    # -- turns

    def put(self, item: Input) -> None:
        """Take an input. The replica must be up."""
        assert self.up, f"{type(item).__name__} arrives at {self.incarnation}, which is dead"
        if self._unread is not None and isinstance(item, Receive):
            self._unread.append(item)
            return
        if isinstance(item, PeerDown):
            self.linked.pop(item.peer, None)
        if self._event_trace is not None:
            self._event_trace.arrived(self.me, item)
        self._inbox.append(item)
        if self._awaited_commands > 0 and type(item) is Submit:  # as in the coalescer of the node
            self._awaited_commands -= item.count
            if self._awaited_commands > 0:
                return
        now_us = self._world.now_us
        if self._turn_at is None or self._turn_at > now_us + self._turn_us:
            self._schedule(now_us + between(self._clock_rng, 0, self._turn_us))

    def has_waiting(self, kind: type[Input]) -> bool:
        """True if an input of that type waits for a turn."""
        return any(isinstance(item, kind) for item in self._inbox)

    def _schedule(self, at_us: int) -> None:
        at_us = max(at_us, self._paused_until)
        if self._turn_at is None or at_us < self._turn_at:
            self._turn_at = at_us
            if at_us not in self._calls:
                self._calls.add(at_us)
                self._world.at(at_us, self._turn, self.incarnation, at_us)

    def _turn(self, incarnation: Incarnation, at_us: int) -> None:
        if incarnation is not self.incarnation or not self.up:
            return
        self._calls.discard(at_us)
        if at_us != self._turn_at:
            return
        self._turn_at = None
        if at_us < self._paused_until:
            self._schedule(self._paused_until)
            return
        processors = self._world.processors
        if processors is not None and at_us < processors.free_us(self.me):
            self._schedule(processors.free_us(self.me))
            return
        inputs, self._inbox = self._inbox[: self._inputs_max], self._inbox[self._inputs_max :]
        if self._trace.verbose:
            self._trace.detail(f"{at_us} {self.me} takes {len(inputs)}")
        now = self.clocks(at_us)
        if self._event_trace is not None:
            self._event_trace.took(self.me, now, len(inputs), self.engine.timers())
        batches = len(self.machine.log)
        turn = self._turn_unless_refused(now, inputs)
        if turn is None:
            return
        if processors is not None:
            taken = sum(isinstance(item, Receive) for item in inputs)
            processors.occupy(self.me, at_us, taken + sum(len(peers) for peers, _ in turn.sends))
        if turn.entered is not None and turn.epoch:
            self._trace.line(f"{at_us} {incarnation} enters {turn.epoch}")
            if self._event_trace is not None:
                self._event_trace.cut()
            for hook in self._world.watch.entered:
                hook(incarnation, turn.entered, batches)
            self._enter(turn.entered)
            self._world.announce(self)
        self.turns += 1
        self._awaited_commands = turn.awaited_commands
        self._carry_out(turn)
        if not self.up:
            return
        if self._inbox:
            self._schedule(at_us + 1)
        elif turn.wake_us is not None:
            self._schedule(max(at_us + 1, self.when(turn.wake_us)))

    def _carry_out(self, turn: Turn) -> None:
        for note in turn.notes:
            self.notes[note.event] += 1
            self._world.noted(self, note.event)
            if note.event == "data_repaired":
                self._on_repaired(note.detail)
            if self._trace.verbose:
                self._trace.detail(f"{self.incarnation} notes {note.event} {note.id} {note.detail}")
        for peers, message in turn.sends:
            for hook in self._world.watch.shared if isinstance(message, Kept | Part) else ():
                hook(self.incarnation, message)
            self._world.send(self, peers, message)
        if turn.write is not None:
            self._write(turn.write)
        if self.up and turn.ends:
            self.installed += 1
            for item in self._inbox:
                if isinstance(item, Submit):
                    item.waiter.fail(0, item.count, Rejected("closed", "the replica begins anew"))
            self.engine.shut()
            self._restarts_cleanly = self._world.now_us >= self._swarm.fault_us
            self._world.kill(self, 0)
        if self.up and turn.peers_wait != (self._unread is not None):
            unread, self._unread = self._unread or [], [] if turn.peers_wait else None
            for item in unread:
                self.put(item)
        self.delivered = turn.delivered
        is_due = self.up and turn.delivered > self._cursor and chance(self._clock_rng, _CONSUMES)
        if is_due and self._world.watch.delivered:  # a benchmark has no invariant that judges the entries
            self.consume(_ENTRIES_MAX)

    def consume(self, limit: int) -> None:
        """Let the consumer of the log continue from where it was, or where the log begins by now."""
        try:
            entries = self.engine.entries(self._cursor, limit)
        except LogTruncated as error:
            self._skip_to(error.first)
            self.consume(limit)
            return
        except SpoiledRecord as error:
            self._world.record.tolerated[Tolerated.FAILED_CONSUMER] += 1
            if error.key in self.engine.checkpoints.history.damaged and self._cursor < self.delivered:
                self._skip_to(self.delivered)  # `loads/plain_log.py` judges what is readable around that record
            return
        for entry in entries:
            for hook in self._world.watch.delivered:
                hook(self.incarnation, entry.cursor, (entry.op, entry.keys, entry.payload))
            self._cursor = entry.cursor

    def _skip_to(self, cursor: int) -> None:
        self._cursor = cursor
        self._world.record.tolerated[Tolerated.LOG_TRUNCATED] += 1
        for hook in self._world.watch.truncated:
            hook(self.incarnation, cursor)

    def state(self) -> tuple[bytes, ...]:
        """Return everything that is replicated: the session table and the machine. See `may_lack_results`."""
        sessions = self.engine.applier.sessions
        return (sessions.digest() if self.may_lack_results else sessions.save(), *self.machine.save())

    @property
    def may_lack_results(self) -> bool:
        """True if results do not count: a start with a database lacks those beyond a shrunk `results_bytes`."""
        return self.database is not None and self.engine.limits.internal.results_bytes < INTERNAL_LIMITS.results_bytes

    # -- damaged records

    def corrupt(self, key: bytes, flaw: Flaw) -> None:
        """Damage the record of this key, unless it is damaged already."""
        if key in self.flaws:
            return
        self.repaired.discard(key)
        self.flaws[key] = flaw
        for hook in self._world.watch.spoiled:
            hook(self.me, key)
        if self._event_trace is not None:
            self._event_trace.corrupted(self.me, key, flaw)

    def repair(self, key: bytes) -> None:
        """Let the disk give the right bytes again."""
        self.flaws.pop(key, None)
        self.withheld.discard(key)
        if self._event_trace is not None:
            self._event_trace.corrupted(self.me, key, None)

    def damaged(self) -> list[bytes]:
        """Return the keys that a scrub finds."""
        return [key for key in sorted(self.flaws) if self.disk.get(key) is not None]

    def unrepaired(self) -> list[bytes]:
        """Return those of them that it has not reported as repaired."""
        return [key for key in self.damaged() if key not in self.repaired]

    def _turn_unless_refused(self, now: Now, inputs: list[Input]) -> Turn | None:
        """Run a turn. Only the first may end the incarnation by a damaged record: any other such stop fails the run.

        The exception is the turn that installs a snapshot. It updates records that the start right after it reads too.
        """
        self._reads_for_peers = self.engine.repair.wake_us > now.mono_us
        try:
            turn = self.engine.turn(now, inputs)
        except SpoiledRecord as error:
            transfer = self.engine.checkpoints.fetcher.transfer
            if not (self._is_starting or (transfer is not None and transfer.is_complete)):
                raise
            self._refuse(error.key, Tolerated.REFUSED_START if self._is_starting else Tolerated.STOPPED_BY_INSTALL)
            self._world.kill(self, 0)
            return None
        self._is_starting = self._reads_for_peers = False
        return turn

    def _met(self, error: SpoiledRecord) -> None:
        """Report a damaged record that a read has met, as the node does."""
        if self._reads_for_peers:
            self.withheld.add(error.key)
        if self.up and error.key not in self.engine.repair.pending:
            self.put(Damaged(error.key, isinstance(error, CorruptKey)))

    def _on_repaired(self, detail: str) -> None:
        for key in (key for key in sorted(self.flaws) if repr(key) in detail):
            self.repaired.add(key)
            for hook in self._world.watch.repaired:
                hook(self.incarnation, key)

    def _refuse(self, key: bytes, tolerated: Tolerated) -> None:
        self._world.record.tolerated[tolerated] += 1
        self._trace.line(f"{self._world.now_us} {self.incarnation} does not start because of {key!r}")
        for hook in self._world.watch.refused:
            hook(self.incarnation, key, self.flaws)
        if self._event_trace is not None:
            self._event_trace.cut()
        self.repair(key)

    # -- the disk

    def fill_disk(self, lasts_us: int, full: str) -> None:
        """Fill the disk, for that time or until the replica has died of it for that long. `full` is one of `FULL`."""
        if not self.up:
            return
        if full == "for good":
            self._full_for_us = lasts_us
            self.disk.fail("no space left")
            return
        self._full, self.was_full = full, True
        self._set_free_space(0)
        self._world.after(lasts_us, self.free_disk, self.incarnation)

    def free_disk(self, incarnation: Incarnation) -> None:
        """Give the disk room again, if that incarnation lasts."""
        if self.up and incarnation == self.incarnation and self._full:
            self._full = ""
            self._set_free_space(1 << 16)
            self._sync()

    def hang_disk(self, is_hung: bool) -> None:
        """Let no sync of this incarnation return, or end that."""
        self._is_hung = is_hung
        self._sync()

    def stall_disk(self, until_us: int) -> None:
        """Let no sync of this incarnation return before then."""
        self._stalled_until = max(self._stalled_until, until_us)

    def _set_free_space(self, megabytes: int) -> None:
        self.disk.fit_log(has_free_space=megabytes > 0)
        free_space = DiskSpace(self.me, megabytes).measured()
        for hook in self._world.watch.measured:
            hook(self.incarnation, free_space)
        self.put(free_space)

    def _write(self, batch: WriteBatch) -> None:
        for hook in self._world.watch.wrote:
            hook(self.incarnation, self.disk, batch)
        try:
            self.disk.write(batch)
        except StorageError:
            self._world.kill(self, self._full_for_us)
            return
        overwrite(self.flaws, batch)
        self._report_backlog()
        self._sync()

    def _report_backlog(self) -> None:
        """Tell the engine how much waits for the disk, if that has changed."""
        if self._swarm.backlog:
            percent = 100 * len(self.disk.unsynced) // self._swarm.backlog
            if percent != self._backlog_percent:
                self._backlog_percent = percent
                self.put(Backlog(percent))

    def _sync(self) -> None:
        if self._syncing or self.disk.newest <= self.disk.durable:
            return
        self._syncing = True
        rng = self._disk_rng
        lasts = self.lag_us + between(rng, SYNC_MIN_US, max(SYNC_MIN_US, self._world.sync_us))
        if chance(rng, self._world.stuck):
            lasts += between(rng, *self._world.stuck_us)
        self._world.after(lasts, self._synced, self.incarnation, self.disk.newest)

    def _synced(self, incarnation: Incarnation, upto: int) -> None:
        if incarnation != self.incarnation or not self.up:
            return
        if self._world.now_us < self._stalled_until:
            self._world.at(self._stalled_until, self._synced, incarnation, upto)
            return
        self._syncing = False
        if self._is_hung or self._full == "for all":
            return
        self.disk.sync(upto)
        self._report_backlog()
        self.put(Synced(BatchSeq(self.disk.durable)))
        self._sync()
