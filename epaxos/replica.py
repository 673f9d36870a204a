"""The public handle of a running replica. `shell/` does the work."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import trio

from epaxos.backup.save import save
from epaxos.command import Command
from epaxos.engine.apply.applied_log import LogEntry
from epaxos.engine.submission import StaleRead, Submit, SubmitSingly, Waiter
from epaxos.errors import EpaxosError, Rejected, Unknown
from epaxos.machines.interface import BatchMachine, StateMachine
from epaxos.machines.opaque import opaque_command, opaque_query, outcomes_of, result_of
from epaxos.membership.changes import Changes, Job
from epaxos.membership.plan import TIMEOUT_S, Plan
from epaxos.net.endpoint import Endpoint
from epaxos.packing import barrier_run, encode_run
from epaxos.sessions.session import Session, open_session
from epaxos.sessions.stamps import SessionId
from epaxos.sessions.table import Outcome, Sessions
from epaxos.shell.consumer import LogReader, Snapshot, read_snapshot, take_snapshot
from epaxos.shell.driver import Driver
from epaxos.shell.proposals import Proposal, runs_of
from epaxos.shell.status import status_of

_NOT_OPAQUE = "opaque commands are for a StateMachine, and this replica runs a machine of batches"


class Replica:
    """A running replica, made by `open_replica`."""

    def __init__(self, driver: Driver) -> None:
        self.name = driver.name
        self.config = driver.config
        self._log_id = driver.rollback_check.me.disk
        self.events = driver.log
        self.tls = driver.tls
        self._clock = driver.clock
        self._opaque = isinstance(driver.machine, StateMachine)
        self._attached: Driver | None = driver
        """None between two incarnations."""
        self._streams = itertools.count(1)

    @property
    def _driver(self) -> Driver:
        if self._attached is None:
            raise Rejected("busy", "the replica is loading a snapshot")
        return self._attached

    async def _running(self) -> Driver | None:
        """See `consumer.Running`."""
        return None if self._attached is None or self._attached.is_closed else self._attached

    @property
    def incarnation(self) -> int:
        """The number of starts of the data directory."""
        return self._driver.incarnation

    @property
    def machine(self) -> StateMachine | BatchMachine:
        """The state machine of this incarnation."""
        return self._driver.machine

    # ---------------------------------------------------------------------------------------------------- for clients

    @property
    def secret(self) -> bytes:
        """The secret with which the hash of keys is keyed."""
        return self.config.secret

    def new_stream(self) -> int:
        """A number for a connection: conflicting commands of one stream take effect in order."""
        return next(self._streams)

    def new_session(self) -> SessionId:
        """A name for a session to open: no other replica gives it, nor this one again."""
        return self._driver.engine.new_session()

    @property
    def session_table(self) -> Sessions:
        """The open sessions of the cluster, as far as this replica has executed."""
        return self._driver.engine.applied.sessions

    def now_us(self) -> int:
        """The monotonic clock that deadlines are counted on."""
        return round(self._clock.current_time() * 1_000_000)

    def cluster_time_ms(self) -> int:
        """See `Engine.time_ms`."""
        return self._driver.cluster_time_ms()

    @property
    def differing_capabilities(self) -> Mapping[str, bytes]:
        """See `PeerCapabilities.differing`."""
        return self._driver.capabilities.differing

    def submit(self, waiter: Waiter, stream: int, run: bytes, count: int, deadline_us: int) -> None:
        """See `submission.Submit`. Returns at once; the waiter is called later, or now when the replica has closed."""
        self._driver.put(Submit(waiter, stream, run, count, deadline_us))

    def pool(self, waiter: Waiter, run: bytes) -> int:
        """Submit one command together with those of other clients. Return their stream, or 0 if it must go alone."""
        driver = self._driver
        return driver.pools.add(waiter, run, self._streams) if driver.is_busy else 0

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
        """Replicate `command`, and return the result of `StateMachine.apply` at this replica.

        `reads` and `writes` are the keys that the command touches. Without any it conflicts with every other command.
        Raises Rejected if the command was not applied and never will be, and Unknown if that is not known. The outcome
        of a cancelled call is unknown too. A command times out after `limits.request_timeout_ms`, 10 s by default,
        with Rejected or Unknown. Raises Refused if `apply` does.
        """
        return await self.ask(opaque_command(command, reads=reads, writes=writes))

    async def propose_many(self, commands: Iterable[tuple[bytes, Iterable[bytes]]]) -> list[bytes | EpaxosError]:
        """Replicate pairs of a command and the keys that it touches. This costs far less than a `propose` for each.

        Return for each command its result, or the Rejected, Unknown or Refused that `propose` would raise. They are no
        transaction: some may fail. Those that share a key take effect in their order. Commands beyond
        `limits.pending_commands` or `limits.pending_bytes` are rejected as busy.
        """
        if not self._opaque:
            raise TypeError(_NOT_OPAQUE)
        packed = [opaque_command(command, writes=keys) for command, keys in commands]
        return outcomes_of(await self._ask_many(packed))

    async def append(self, payload: bytes, *, key: bytes | None = None) -> None:
        """Add an entry to a plain log. Raises as `propose`.

        Entries with the same key have one order everywhere. One without a key is ordered against all.
        """
        await self.propose(payload, writes=() if key is None else (key,))

    async def read(self, query: bytes, *, reads: Iterable[bytes] = ()) -> bytes:
        """Return the result of `StateMachine.apply` for `query`, which must change nothing. The read is linearizable.

        Raises Refused if `apply` raises any exception, and otherwise as `propose`.
        """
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
            raise TypeError(_NOT_OPAQUE)
        driver = self._attached
        if driver is not None and not driver.is_closed and (leave := driver.pools.join(command, self._streams)):
            outcome: Outcome = await trio.lowlevel.wait_task_rescheduled(leave)
            if isinstance(outcome, bytes):
                return result_of(outcome)
            if isinstance(outcome, Unknown) or outcome.reason != "closed":  # otherwise the next incarnation may take it
                raise outcome
        driver = leave = None  # they hold the old state, while the next incarnation loads its own
        return result_of(await self.ask_run(encode_run(self.secret, (command,))))

    async def ask_run(self, run: bytes, *, stale: bool = False) -> bytes:
        """Submit one packed command, and wait for its outcome. With `stale` it reads the state here."""
        await trio.lowlevel.checkpoint_if_cancelled()
        waiter = Proposal(1)
        (self.read_here if stale else self.submit)(waiter, next(self._streams), run, 1, self._deadline_us())
        try:
            await waiter.wait()
        except trio.Cancelled:
            if self._attached is not None:
                self.cancel(waiter)
            raise
        (outcome,) = waiter.outcomes
        if isinstance(outcome, bytes):
            return outcome
        # When the engine and the caller's own cancel scope give up at the same moment, the scope has the word.
        await trio.lowlevel.checkpoint()
        raise outcome

    async def _ask_many(self, commands: list[Command]) -> list[Outcome]:
        await trio.lowlevel.checkpoint_if_cancelled()
        stream, deadline_us, waiters = self.new_stream(), self._deadline_us(), []
        for run, count in runs_of(self.secret, commands, self.config.limits):
            waiters.append(Proposal(count))
            if isinstance(run, Rejected):
                waiters[-1].fail(0, count, run)
            else:
                self._driver.put(SubmitSingly(waiters[-1], stream, run, count, deadline_us))
        try:
            for waiter in waiters:
                await waiter.wait()
        except trio.Cancelled:
            for waiter in waiters if self._attached is not None else ():
                self.cancel(waiter)
            raise
        return [outcome for waiter in waiters for outcome in waiter.outcomes]

    def _deadline_us(self) -> int:
        """Not the caller's own deadline: a batch has the earliest one of its commands, so others would share it."""
        return self.now_us() + self.config.limits.request_timeout_ms * 1_000

    def log(self, after: int = 0, *, checkpoint: int | None = None, of: str | None = None) -> AsyncIterator[LogEntry]:
        """Iterate over the commands that this replica executed after the cursor `after`, or after a `checkpoint`.

        Only durable entries are given, and no queries. The iterator waits for more, and ends when the replica does. A
        cursor is valid at one replica, a checkpoint at all. Raises ValueError for an impossible cursor, and
        LogTruncated if later entries have been compacted (`limits.log_bytes`). Store `log_id` with a cursor, and pass
        it as `of`: then the cursor of another or a replaced replica raises LogTruncated too.
        """
        if not isinstance(after, int) or not 0 <= after < 1 << 95:
            raise ValueError(f"a cursor is that of an entry, or 0 for all of them, not {after!r}")
        return LogReader(self._running, after, checkpoint, is_foreign=of not in (None, self.log_id))

    @property
    def log_id(self) -> str:
        """Identifies the log that cursors refer to. It changes when the replica gets a new directory."""
        return self._log_id

    @property
    def cursor(self) -> int:
        """The end of the log. `log(after=replica.cursor)` gives only the commands that execute from now on."""
        return self._driver.engine.applied.cursor

    async def snapshot(self, *, fresh: bool = False) -> Snapshot:
        """Return the newest snapshot of this replica, from which a consumer of the log can start.

        With `fresh` all replicas write a new one first. It has every command that any replica answered before the call.
        That raises Refused if the state cannot be saved, and otherwise as `propose`.
        """
        if fresh:
            await take_snapshot(self._running, self.ask_run)
        return await read_snapshot(self._running)

    async def serve_forever(self) -> None:
        """Wait while the replica serves its peers. The block raises the error that stops it."""
        await trio.sleep_forever()

    # ------------------------------------------------------------------------------------------------- for operators

    def status(self) -> dict[str, Any]:
        """Return the fields that `epaxos status --json` shows. Names that end in `_us` are microseconds."""
        return status_of(self._driver)

    @property
    def cluster_version(self) -> int:
        """The version whose features all replicas have enabled. It never falls."""
        return self._driver.rollback_check.version.number

    def finish_upgrade(self, without: Collection[str] = ()) -> str:
        """Enable this release's features in the cluster. Afterwards no replica can be downgraded.

        Return an empty string, or the obstacle and its remedy. The cluster version in the status rises a moment later.
        `without` names members that are down. They are refused until they run this release.
        """
        return self._driver.rollback_check.version.finish_upgrade([without] if isinstance(without, str) else without)

    def members(self) -> dict[str, Any]:
        """Return the epoch, the protocol, the voters and the learners, as `epaxos members --json` shows them."""
        job, membership = self.changes.active, self._driver.membership
        return {
            "cluster": self.config.cluster,
            **membership.describe(),
            "change": "" if job is None else f"{job.plan}: {job.text}",
            "not_serving_reason": membership.why_not_serving(),
        }

    @property
    def changes(self) -> Changes:
        """Makes the changes of this incarnation."""
        return self._driver.changes

    async def add_members(
        self,
        name: str,
        *more: str,
        timeout_s: float = TIMEOUT_S,
        progress: Callable[[str], object] | None = None,
        dry_run: bool = False,
    ) -> None:
        """Make the learners of these names voters, in one step. Return when a majority has entered the new epoch.

        The learners have `timeout_s` to catch up. `progress` is called with lines for people, in the replica's thread.
        Raises ConfigError for a wrong name. Raises Rejected if nothing was changed, as when the quorum would be lost.
        After Unknown or a cancellation keep all replicas running, until `settle` has decided the change.

        A `dry_run` changes nothing. It returns if the change would be proposed now, and raises the cause otherwise.
        """
        await self.changes.carry_out(Job(Plan(add=(name, *more)), timeout_s, progress, dry_run=dry_run))

    async def remove_members(self, name: str, *more: str, dry_run: bool = False) -> None:
        """Remove voters, which then reject commands. Stop them only afterwards. Otherwise as `add_members`."""
        await self.changes.carry_out(Job(Plan(remove=(name, *more)), TIMEOUT_S, dry_run=dry_run))

    async def replace_member(
        self,
        name: str,
        successor: str | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
        progress: Callable[[str], object] | None = None,
        dry_run: bool = False,
    ) -> None:
        """Give the vote of a member to the learner of its name, or to `successor`. Otherwise as `add_members`."""
        plan = Plan(add=(successor or name,), remove=(name,))
        await self.changes.carry_out(Job(plan, timeout_s, progress, dry_run=dry_run))

    async def switch_protocol(self, protocol: str, commit_quorum: int | None = None, *, dry_run: bool = False) -> None:
        """Let the cluster continue with another protocol, or another flexible quorum. Otherwise as `add_members`."""
        plan = Plan(protocol=str(protocol), quorum=commit_quorum)
        await self.changes.carry_out(Job(plan, TIMEOUT_S, dry_run=dry_run))

    async def settle(self) -> None:
        """Decide a change whose outcome was unknown: `members` then shows it, or it never happens."""
        await self.changes.carry_out(Job(Plan(), TIMEOUT_S))

    async def backup(self, path: str | Path) -> dict[str, Any]:
        """Write a backup with every command that any replica answered before the call, as `epaxos backup` does.

        Return the fields of `epaxos inspect FILE --json`. Raises Refused without a quorum, and ConfigError or
        StorageError for the path. The file is then as it was.
        """

        async def ask(*arguments: str) -> bytes:
            return self.export(*arguments)

        return await save(Path(path), ask)

    def export(self, *arguments: str) -> bytes:
        """See `Exports.answer`."""
        if self._driver.is_closed:
            raise Rejected("closed", "the replica has shut down")
        return self._driver.exports.answer(*arguments)

    def token_base(self) -> int:
        """Return the number above which fencing tokens continue since the last restore, or 0 if there was none."""
        configuration = self._driver.engine.configuration
        return 0 if configuration is None else configuration.token_base

    def reset_stats(self) -> None:
        """Reset the latencies and the counts of commands."""
        self._driver.metrics.reset()

    def prometheus(self) -> str:
        """Return all metrics in Prometheus's text format."""
        return self._driver.metrics.prometheus(self.status())
