"""The public handle of a running replica, and `open_replica`, which starts one. `shell/` does the work."""

from __future__ import annotations

import itertools
import math
import random
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing, nullcontext
from pathlib import Path
from typing import Any

import trio

from epaxos.command import Command
from epaxos.config import Config
from epaxos.engine.executed import LogEntry
from epaxos.engine.submission import StaleRead, Submit, Waiter
from epaxos.errors import Rejected, Unknown
from epaxos.machines.durable import closing_database
from epaxos.machines.interface import BatchMachine, StateMachine
from epaxos.machines.opaque import opaque_command, opaque_query
from epaxos.net.endpoint import Endpoint
from epaxos.net.handshake import fingerprint
from epaxos.net.tcp import Network, TcpNetwork
from epaxos.observe.log import Log
from epaxos.packing import barrier_run, encode_run
from epaxos.sessions.session import Session, open_session
from epaxos.sessions.stamps import SessionId
from epaxos.shell.driver import Driver
from epaxos.shell.status import status_of
from epaxos.storage.identity import Owner
from epaxos.storage.interface import Volume
from epaxos.storage.volume import DirectoryVolume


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
            driver = Driver(
                config=config,
                name=name,
                machine=machine,
                mounted=mounted,
                network=network or TcpNetwork(config, me, events),
                delays_us=delays,
                log=events,
                rng=rng or random.Random(),
            )
            async with driver.running():
                yield Replica(driver, machine)


class Replica:
    """A running replica, made by `open_replica`."""

    def __init__(self, driver: Driver, machine: StateMachine | BatchMachine) -> None:
        self.name = driver.name
        self.config = driver.config
        self.incarnation = driver.incarnation
        self.machine = machine
        """The state machine that the replica applies commands to."""
        self._opaque = isinstance(machine, StateMachine)
        self._driver = driver
        self._streams = itertools.count(1)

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
        return self._driver.engine.new_session()

    def now_us(self) -> int:
        """The monotonic clock that deadlines are counted on."""
        return self._driver.now_us()

    def submit(self, waiter: Waiter, stream: int, run: bytes, count: int, deadline_us: int) -> None:
        """See `submission.Submit`. Returns at once; the waiter is called later, or now when the replica has closed."""
        self._driver.put(Submit(waiter, stream, run, count, deadline_us))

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
        self._driver.put(StaleRead(waiter, stream, run, count, deadline_us, aged))

    def cancel(self, waiter: Waiter) -> None:
        """See `submission.Cancel`."""
        self._driver.cancel(waiter)

    async def carry(self, stream: trio.abc.Stream, endpoint: Endpoint, rest: bytes = b"") -> str:
        """Move the bytes of a client's connection until it ends; see `net/endpoint.py`."""
        return await self._driver.loop.carry(stream, endpoint, rest)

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
        return _LogReader(self._driver, after)

    # ------------------------------------------------------------------------------------------------- for operators

    def status(self) -> dict[str, Any]:
        """Return the fields that `epaxos status --json` shows. Names that end in `_us` are microseconds."""
        return status_of(self._driver)

    def finish_upgrade(self) -> str:
        """Have the cluster use what is new in this release; no replica can go back to an earlier one then.

        Return why not yet and what to do, or an empty text. The cluster version in the status rises a moment later.
        """
        return self._driver.witness.version.finish_upgrade()

    def reset_stats(self) -> None:
        """Reset the latencies and the counts of commands."""
        self._driver.metrics.reset()

    def prometheus(self) -> str:
        """Return all figures in Prometheus's text format."""
        return self._driver.metrics.prometheus(self.status())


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

    def __init__(self, driver: Driver, after: int) -> None:
        self._driver = driver
        self._after = after
        self._ready: deque[LogEntry] = deque()

    def __aiter__(self) -> _LogReader:
        return self

    async def __anext__(self) -> LogEntry:
        await trio.lowlevel.checkpoint()
        if not self._ready:
            self._ready.extend(await self._driver.entries(self._after))
        if not self._ready:
            raise StopAsyncIteration
        entry = self._ready.popleft()
        self._after = entry.cursor
        return entry
