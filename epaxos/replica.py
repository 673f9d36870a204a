"""The trio shell around the engine: sockets, disk, clock. No rule of any kind lives here.

One task drives the engine. `net/loop.py` hands it what arrived on every socket and from the disk; it makes one
`Engine.turn` of all that, carries out what the turn says, and lets other tasks run before the next. Batches form while
a turn runs.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing, nullcontext
from pathlib import Path
from typing import Any, Final

import trio

from epaxos import accel
from epaxos.command import Command
from epaxos.config import Config
from epaxos.engine.core import Engine, Input, Turn
from epaxos.engine.executed import LogEntry
from epaxos.engine.room import Shortage, advice, shortage
from epaxos.engine.submission import Backlog, Cancel, StaleRead, Submit, Version, Waiter
from epaxos.errors import Rejected, StateFetched, StorageError, Unknown
from epaxos.ids import ReplicaId
from epaxos.kv.keyspace.channels import Channels
from epaxos.kv.keyspace.news import News
from epaxos.machines.durable import MachineDatabase, closing_database
from epaxos.machines.interface import BatchMachine, DurableStateMachine, StateMachine
from epaxos.machines.opaque import OpaqueMachine, opaque_command, opaque_query
from epaxos.net.endpoint import Endpoint
from epaxos.net.frames import encode_frame
from epaxos.net.handshake import Hello, fingerprint
from epaxos.net.inbox import Inbox
from epaxos.net.link import LinkLimits, Links
from epaxos.net.loop import Loop
from epaxos.net.nursery import bare_nursery
from epaxos.net.signal import WALL, wall_us
from epaxos.net.tcp import Network, TcpNetwork
from epaxos.net.witness import Witness
from epaxos.observe.log import Log
from epaxos.observe.metrics import Metrics
from epaxos.observe.progress import AloudView, Progress
from epaxos.packing import barrier_run, encode_run
from epaxos.protocols.interface import Durable, Now, ProtocolConfig
from epaxos.protocols.registry import build
from epaxos.quorums import quorums
from epaxos.sessions.session import Session, open_session
from epaxos.sessions.stamps import SessionId
from epaxos.storage.directory import SCHEMA_VERSION
from epaxos.storage.identity import FIRST_VERSION, Owner
from epaxos.storage.interface import Mounted, Pollable, Room, Volume, WriteGroup
from epaxos.storage.volume import DirectoryVolume

LOG_CHUNK: Final = 256
"""Entries of the log that are read at once."""
ROOM_EVERY_S: Final = 1.0
"""How often the room on the disk is measured, beside after each commit. Too long: other programs use up the reserve."""
REPLAY_SLICE_S: Final = 0.01
"""How long the replay keeps other tasks waiting."""
FEW_INPUTS: Final = 4
"""After a turn with so many inputs at most, the replica may wait for the disk itself: hardly anything else goes on."""


@asynccontextmanager
async def open_replica(
    config: Config | str | Path,
    name: str,
    machine: StateMachine | BatchMachine,
    *,
    data: str | Path | Volume,
    delays_us: Mapping[str, int] | None = None,
    log: Log | None = None,
    network: Network | None = None,
    rng: random.Random | None = None,
) -> AsyncIterator[Replica]:
    """Run the replica `name` while the block lasts. The block is entered when the replica can serve.

    `config` is the cluster or the path of its file. `data` is the directory of the replica's log, or a volume.
    `machine` is a new machine: the replica applies the log to it first. A `DurableStateMachine` gets only what its
    database lacks. `delays_us` maps peers to the delay of every frame to them, to emulate longer links. `log` is stderr
    by default, `network` is TCP, and `rng` is seeded by the system.

    When the block ends, every waiting call has its outcome, acknowledged commands are on disk, and no task or thread is
    left.

    Raises TypeError if `machine` is none, ConfigError for an unknown name, peer or address, and StorageError if the
    directory cannot be used. The block raises StorageError or MachineError if the replica had to stop, and StateFetched
    if it has to start again after a long absence.
    """
    _check_machine(machine)
    with closing_database(machine):
        config = Config.of(config)
        me = config.id_of(name)
        delays = {config.id_of(peer): us for peer, us in (delays_us or {}).items()}
        volume = DirectoryVolume(Path(data)) if isinstance(data, str | Path) else data
        owner = Owner(
            cluster=config.cluster,
            replica=name,
            members=config.names,
            protocol=config.protocol,
            secret=fingerprint(config.secret).hex(),
            machine=_machine_name(machine),
        )
        with (
            closing(Log(name, config.names)) if log is None else nullcontext(log) as events,
            volume.open(owner, map_bytes=config.limits.map_bytes) as mounted,
        ):
            replica = Replica(
                config=config,
                name=name,
                machine=machine,
                mounted=mounted,
                network=network or TcpNetwork(config, me, events),
                delays_us=delays,
                log=events,
                rng=rng or random.Random(),
            )
            async with replica.running():
                yield replica


class Replica:
    """A running replica, made by `open_replica`."""

    def __init__(
        self,
        *,
        config: Config,
        name: str,
        machine: StateMachine | BatchMachine,
        mounted: Mounted,
        network: Network,
        delays_us: Mapping[ReplicaId, int],
        log: Log,
        rng: random.Random,
    ) -> None:
        self.name = name
        self.config = config
        self.incarnation = mounted.past.incarnation
        self.channels = machine.channels if isinstance(machine, BatchMachine) else Channels()
        """Who hears here what clients publish."""
        self.news = machine.news if isinstance(machine, BatchMachine) else News(lambda key: None)
        """The changes of keys here, for clients that wait."""
        self._opaque = isinstance(machine, StateMachine)
        self._store = mounted.store
        self._pollable = mounted.store if isinstance(mounted.store, Pollable) else None
        self._network = network
        self._log = log
        self._metrics = Metrics(config.secret, config.observe.keys)
        self._engine = _engine(config, name, machine, mounted, log, rng)
        limits = config.limits
        self._loop = Loop()
        self._inbox = Inbox(
            max_messages=limits.inbox_messages,
            max_bytes=limits.link_queue_bytes,
            ring=self._loop.wake,
        )
        self._witness = Witness(
            hello=Hello(
                cluster=config.cluster,
                replica=config.id_of(name),
                name=name,
                disk=mounted.past.disk,
                incarnation=mounted.past.incarnation,
                n=config.n,
                protocol=config.protocol,
                secret=fingerprint(config.secret),
                newest=SCHEMA_VERSION,
            ),
            names=config.names,
            past=mounted.past,
            reached=lambda: mounted.store.reached,
            acquaintances=mounted.acquaintances,
        )
        self._links = Links(
            witness=self._witness,
            names=config.names,
            limits=LinkLimits(
                frame_bytes=limits.frame_bytes,
                queue_bytes=limits.link_queue_bytes,
                handshake_us=limits.handshake_timeout_ms * 1_000,
                reconnect_max_us=limits.reconnect_max_ms * 1_000,
            ),
            inbox=self._inbox,
            log=log,
            dial=network.dial,
            jitter=rng,
            delays_us=delays_us,
            carry=self._loop.carry,
        )
        self._streams = itertools.count(1)
        WALL.set(WALL.get())  # trio finds a value faster than a default
        self._clock = trio.lowlevel.current_clock()
        self._started_s = trio.current_time()
        self._closed = False
        self._backlog_percent = 0
        """As the engine was last told."""
        self._room: Room | None = None
        """The same."""
        self._cluster_version = FIRST_VERSION
        """The same."""
        self._delivered = 0
        """The highest cursor of the log that is durable."""
        self._news = trio.lowlevel.ParkingLot()
        """Whoever waits for the log to grow."""

    # ---------------------------------------------------------------------------------------------------- for clients

    @property
    def secret(self) -> bytes:
        """What the hash of keys is keyed with."""
        return self.config.secret

    def new_stream(self) -> int:
        """A number for a connection: conflicting commands of one stream take effect in order."""
        return next(self._streams)

    def new_session(self) -> SessionId:
        """A name for a session to open: no other replica gives it, nor this one again."""
        return self._engine.new_session()

    def now_us(self) -> int:
        """The monotonic clock that deadlines are counted on."""
        return round(self._clock.current_time() * 1_000_000)

    def submit(self, waiter: Waiter, stream: int, run: bytes, count: int, deadline_us: int) -> None:
        """See `submission.Submit`. Returns at once; the waiter is called later, or now when the replica has closed."""
        self._put(Submit(waiter, stream, run, count, deadline_us))

    def read_here(
        self,
        waiter: Waiter,
        stream: int,
        run: bytes,
        count: int,
        deadline_us: int,
        aged: Callable[[int | None], None] = lambda age_ms: None,
    ) -> None:
        """See `submission.StaleRead`. Otherwise as `submit`."""
        self._put(StaleRead(waiter, stream, run, count, deadline_us, aged))

    def _put(self, submit: Submit) -> None:
        if self._closed:
            submit.waiter.fail(0, submit.count, Rejected("closed", "the replica has shut down"))
        else:
            self._inbox.put(submit)

    def cancel(self, waiter: Waiter) -> None:
        """See `submission.Cancel`."""
        if not self._closed:
            self._inbox.put(Cancel(waiter))

    async def carry(self, stream: trio.abc.Stream, endpoint: Endpoint, rest: bytes = b"") -> str:
        """Move the bytes of a client's connection until it ends; see `net/endpoint.py`."""
        return await self._loop.carry(stream, endpoint, rest)

    async def propose(self, command: bytes, *, reads: Iterable[bytes] = (), writes: Iterable[bytes] = ()) -> bytes:
        """Have `command` applied at every replica. Return what `StateMachine.apply` returned at this one.

        `reads` and `writes` are the keys that the command touches. Without any it conflicts with every other command.
        Raises Rejected if the command was not applied and never will be, and Unknown if that is not known. The outcome
        of a cancelled call is unknown too. The call ends at the deadline of its cancel scopes, and after
        `limits.request_timeout_ms`.
        """
        return await self.ask(opaque_command(command, reads=reads, writes=writes))

    async def read(self, query: bytes, *, reads: Iterable[bytes] = ()) -> bytes:
        """Return what `StateMachine.apply` returns for `query`, which must change nothing. The read is linearizable."""
        return await self.ask(opaque_query(query, reads=reads))

    async def barrier(self) -> None:
        """Return when this replica has executed all commands that any replica answered before the call.

        A Barrier is ordered against every command and has no effect. Raises as `propose`.
        """
        await self.ask_run(barrier_run())

    def session(
        self, *, fifo: bool = False, resume: tuple[str, int] | None = None, close: bool = True
    ) -> AbstractAsyncContextManager[Session]:
        """Open a session. Its commands take effect once, even if they are proposed again after an unknown outcome.

        With `fifo` they take effect in the order of their numbers, or not at all. `resume` continues an open session:
        its `id`, and the last number whose outcome is known or no longer matters. Without `close` the session stays
        open when the block ends. Raises Rejected and Unknown as `propose`.
        """
        return open_session(self, fifo=fifo, resume=resume, close=close)

    async def ask(self, command: Command) -> bytes:
        """Have an opaque command applied, as `propose` does."""
        if not self._opaque:
            raise TypeError("opaque commands are for a StateMachine, and this replica runs a machine of batches")
        return await self.ask_run(encode_run(self.secret, (command,)))

    async def ask_run(self, run: bytes) -> bytes:
        """Submit a run of one command, and wait for what comes of it."""
        waiter = _Proposal()
        timeout_s = trio.current_time() + self.config.limits.request_timeout_ms / 1e3
        deadline_s = max(min(trio.current_effective_deadline(), timeout_s), 0)
        self.submit(waiter, self.new_stream(), run, 1, math.ceil(deadline_s * 1e6))
        try:
            return await waiter.outcome()
        except trio.Cancelled:
            self.cancel(waiter)
            raise
        except (Rejected, Unknown):
            # When the engine and the caller's own cancel scope give up at the same moment, the scope has the word.
            await trio.lowlevel.checkpoint()
            raise

    def log(self, after: int = 0) -> AsyncIterator[LogEntry]:
        """Iterate over the commands that this replica executed after the cursor `after`, oldest first.

        Only durable entries are given. The iterator waits for more, and ends when the replica does. Resume it with the
        cursor of an entry. Raises ValueError for an impossible cursor, and LogTruncated if entries behind it are no
        longer kept (`limits.log_bytes`).
        """
        if not 0 <= after < 1 << 63:
            raise ValueError(f"a cursor is that of an entry, or 0 for all of them, not {after}")
        return _LogReader(self, after)

    async def _entries(self, after: int) -> list[LogEntry]:
        """The next entries behind `after`, as soon as there are any; none when the replica has ended."""
        while not self._closed:
            entries = self._engine.entries(after, LOG_CHUNK)
            if entries:
                return entries
            await self._news.park()
        return []

    # ------------------------------------------------------------------------------------------------- for operators

    def status(self) -> dict[str, Any]:
        """Return the fields that `epaxos status --json` shows. Names that end in `_us` are microseconds."""
        engine = self._engine.status()
        disk = self._store.counters
        peers = self._links.status()
        return {
            "name": self.name,
            "protocol": self.config.protocol,
            "incarnation": self.incarnation,
            "up_s": round(trio.current_time() - self._started_s, 1),
            **{key: engine[key] for key in ("executed", "behind", "in_flight", "pending", "sessions")},
            "cluster_version": engine["cluster_version"],
            "newest_version": self._witness.version.newest,
            "clock_ahead_us": engine["clock_ahead_us"],
            "state_age_ms": self._engine.freshness.age_ms(Now(self.now_us(), wall_us())),
            "checkpoints": {**self._engine.checkpoints.status(), "pause_us_max": self._metrics.pause_us_max},
            "quorum": 1 + sum(peer["up"] for peer in peers.values()) >= quorums(self.config.n).majority,
            "peers": peers,
            **self._metrics.status(),
            "detail": engine["protocol"],
            "disk": {
                "syncs": disk.syncs,
                "records": disk.records,
                "bytes": disk.stored_bytes,
                "sync_us_max": disk.max_sync_us,
                "used_bytes": self._store.used_bytes,
                "max_bytes": self._store.max_bytes,
                "left_bytes": min(self._store.room[:2]),
                "shortage": int(self._shortage),
                "advice": advice(self._store.room) if self._shortage else "",
            },
            "log": {"dropped": self._log.dropped},
            "compiled": accel.summary(),
        }

    def finish_upgrade(self) -> str:
        """Have the cluster use what is new in this release; no replica can go back to an earlier one then.

        Return why not yet and what to do, or an empty text. The cluster version in the status rises a moment later.
        """
        return self._witness.version.finish_upgrade()

    def reset_stats(self) -> None:
        """Reset the latencies and the counts of commands."""
        self._metrics.reset()

    def prometheus(self) -> str:
        """Return all figures in Prometheus's text format."""
        return self._metrics.prometheus(self.status())

    # ------------------------------------------------------------------------------------------------------- running

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run for as long as the block lasts, which is entered when the replica can serve."""
        with closing(self._loop):
            await self._replay()
            self._turn([])  # the first lets the protocol read its log: nobody is to be told that it serves before
            async with bare_nursery() as nursery:
                for listener in await self._network.listen():
                    nursery.start_soon(self._accept, listener, nursery)
                nursery.start_soon(self._links.run)
                nursery.start_soon(self._witness.run)
                nursery.start_soon(self._watch_disk)
                nursery.start_soon(self._watch_room)
                nursery.start_soon(self._drive)
                await self._witness.introduced()
                self._log.event("serving", incarnation=self.incarnation, compiled=accel.summary())
                try:
                    yield
                finally:
                    nursery.cancel_scope.cancel()
                    self._shut()
        self._log.event("stopped")

    async def _replay(self) -> None:
        """Bring the machine up to date with the log."""
        progress = Progress(self._log, "replaying", "commands")
        rested_s = trio.current_time()
        for commands in self._engine.replay():
            progress.at(commands)
            if trio.current_time() - rested_s >= REPLAY_SLICE_S:
                await trio.lowlevel.checkpoint()
                rested_s = trio.current_time()

    async def _drive(self) -> None:
        """Turn after turn, with a rest in between in which the others run."""
        await self._loop.run(lambda: self._turn(self._inbox.take()))

    def _turn(self, inputs: list[Input]) -> int | None:
        """One turn of the engine, and what it asks for; when to call again at the latest.

        If the loop has waited for the disk, another turn follows at once, with what has arrived meanwhile.
        """
        while True:
            self._look_around(inputs)
            began_us = self.now_us()
            turn = self._engine.turn(Now(began_us, wall_us()), inputs)
            if turn.froze:
                self._metrics.paused(self.now_us() - began_us)
            for peers, message in turn.sends:
                self._links.send(peers, encode_frame(message))
            self._inbox.hold(turn.peers_wait)
            self._observe(turn)
            is_ahead = turn.write is not None and self._write(turn.write, quiet=len(inputs) <= FEW_INPUTS)
            if turn.ends:
                raise StateFetched(
                    "the others have deleted what this replica missed, so it has fetched the state of one"
                )
            if not is_ahead:
                return turn.wake_us
            self._loop.read()
            inputs = [Durable(mark=self._store.durable), *self._inbox.take()]

    def _look_around(self, inputs: list[Input]) -> None:
        """Have the engine told first what has changed: the disk's backlog, its room, the version of the cluster."""
        percent = 100 * self._store.backlog_bytes // self._store.backlog_bytes_max
        if percent != self._backlog_percent:
            self._backlog_percent = percent
            inputs.insert(0, Backlog(percent))
        if self._store.room != self._room:
            self._room = self._store.room
            inputs.insert(0, self._room)
        if self._witness.version.number != self._cluster_version:
            self._cluster_version = self._witness.version.number
            inputs.insert(0, Version(self._cluster_version))

    def _write(self, group: WriteGroup, *, quiet: bool) -> bool:
        """Hand a group to the disk. Return True if something is durable already.

        In a `quiet` moment the loop waits for the disk, unless that keeps anybody waiting. So a lone command saves the
        way to another thread and back at each sync.
        """
        try:
            if quiet and self._pollable is not None and self._loop.is_quiet:
                return self._pollable.write_here(group)
            self._store.write(group)
        except StorageError:
            pass  # it stands in `failure` too, and `_watch_disk` raises it
        return False

    def _observe(self, turn: Turn) -> None:
        self._metrics.observe(turn)
        for note in turn.notes:
            self._log.note(note)
        if turn.delivered > self._delivered:
            self._delivered = turn.delivered
            if self._news:
                self._news.unpark_all()

    @property
    def _shortage(self) -> Shortage:
        return shortage(self._store.room, self.config.limits.reserve_bytes)

    async def _watch_room(self) -> None:
        """Look how much room the disk has: other programs use it, too. Tell the log when it runs short."""
        told = Shortage.NONE
        while True:
            if self._shortage is not told:
                told = self._shortage
                if told:
                    self._log.event("disk_full" if told is Shortage.FULL else "disk_low", advice(self._store.room))
                else:
                    self._log.event("disk_has_room")
            await trio.sleep(ROOM_EVERY_S)
            self._store.look_for_room()

    async def _watch_disk(self) -> None:
        """Tell the engine what has become durable. Raises StorageError when nothing more will."""
        store, pollable = self._store, self._pollable
        if pollable is not None:
            with self._loop.watching(pollable.fileno(), lambda _: self._moved(pollable.acknowledge())):
                await trio.sleep_forever()
        while True:
            self._moved(await store.moved())

    def _moved(self, mark: int) -> None:
        if self._store.failure is not None:
            raise self._store.failure
        self._inbox.put(Durable(mark=mark))

    async def _accept(self, listener: trio.abc.Listener[trio.abc.Stream], nursery: trio.Nursery) -> None:
        await trio.serve_listeners(self._links.accept, [listener], handler_nursery=nursery)

    def _shut(self) -> None:
        """Tell everybody who waits what is known of his commands."""
        self._closed = True
        for item in self._inbox.take():
            if isinstance(item, Submit):
                item.waiter.fail(0, item.count, Rejected("closed", "the replica is shutting down"))
        self._engine.shut()
        self._news.unpark_all()


def _check_machine(machine: object) -> None:
    """Raises TypeError for what is none."""
    if isinstance(machine, type):
        raise TypeError(f"machine is an instance, {machine.__name__}(), not the class")
    if not isinstance(machine, StateMachine | BatchMachine):
        raise TypeError(f"machine is a StateMachine, not {type(machine).__name__}")


def _machine_name(machine: StateMachine | BatchMachine) -> str:
    """Its name in the data directory. Raises TypeError for what is none."""
    name: object = getattr(machine, "machine_name", BatchMachine.machine_name)  # the compiled twin inherits nothing
    if not (isinstance(name, str) and name and name.isprintable()):
        raise TypeError(f"machine_name is a short text, such as 'ledger', not {name!r}")
    return name


def _engine(
    config: Config,
    name: str,
    machine: StateMachine | BatchMachine,
    mounted: Mounted,
    log: Log,
    rng: random.Random,
) -> Engine:
    me = config.id_of(name)
    limits = config.limits
    protocol, executor = build(
        config.protocol,
        ProtocolConfig(me=me, n=config.n, window=limits.window, retry_us=limits.retry_us, preferred=config.preferred),
        rng,
        AloudView(mounted.store, log),
    )
    return Engine(
        me=me,
        n=config.n,
        incarnation=mounted.past.incarnation,
        protocol=protocol,
        executor=executor,
        machine=OpaqueMachine(machine) if isinstance(machine, StateMachine) else machine,
        database=MachineDatabase(machine, mounted.past, lambda: mounted.store.reached)
        if isinstance(machine, DurableStateMachine)
        else None,
        log=mounted.store,
        limits=limits.engine(),
        secret=config.secret,
    )


class _Proposal:
    """The `Waiter` of one command."""

    def __init__(self) -> None:
        self._answered = trio.Event()
        self._reply = b""
        self._error: Rejected | Unknown | None = None

    def reply(self, first: int, count: int, data: bytes) -> None:
        """See `submission.Waiter`."""
        self._reply = data
        self._answered.set()

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """See `submission.Waiter`."""
        self._error = error
        self._answered.set()

    async def outcome(self) -> bytes:
        """The reply. Raises Rejected or Unknown when there is none."""
        await self._answered.wait()
        if self._error is not None:
            raise self._error
        return self._reply


class _LogReader:
    """An iterator rather than a generator: a loop over it may be left without anything to close."""

    def __init__(self, replica: Replica, after: int) -> None:
        self._replica = replica
        self._after = after
        self._ready: deque[LogEntry] = deque()

    def __aiter__(self) -> _LogReader:
        return self

    async def __anext__(self) -> LogEntry:
        await trio.lowlevel.checkpoint()
        if not self._ready:
            self._ready.extend(await self._replica._entries(self._after))
        if not self._ready:
            raise StopAsyncIteration
        entry = self._ready.popleft()
        self._after = entry.cursor
        return entry
