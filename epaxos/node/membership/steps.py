"""Carries out a change at a voter: waits until it is safe for the quorum, proposes its Stop, and awaits the new epoch.

The engine decides whether a Stop may be proposed (`engine/preflight.py`). This module finds the learners that a change
names, waits, drains the voters that leave, and reports progress.

`node/ports/admin.py` starts and polls the jobs of remote clients. `Replica` and `restored.py` call `carry_out`.
A replica runs one change at a time. Only the empty change, which settles an unknown outcome, may run alongside it.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import trio

from epaxos.engine.epochs.configuration import NO_MEMBER, Configuration, Member
from epaxos.engine.epochs.lease_table import shortest_lease_us
from epaxos.engine.preflight import WAIT_S, FailedPrecondition, needed
from epaxos.engine.submission import Change, PatientWaiter, Waiter
from epaxos.errors import TRANSIENT, ConfigError, EpaxosError, Rejected, Unknown
from epaxos.machines.release import differences
from epaxos.net.endpoint import DRAIN_MAX_S
from epaxos.node.membership.change import UNDECIDED, ChangeRequest
from epaxos.node.membership.lease_change import LeaseChange
from epaxos.node.membership.role import LEARNER, READ_REPLICA, REMOVED, Membership
from epaxos.node.peers.hello import join_option
from epaxos.node.peers.roster import Peer
from epaxos.runtime.clock import now_us
from epaxos.storage.identity import MACHINE_KEY_VALUE

STEP_S: Final = 0.05
"""The interval at which a waiting change checks its condition again."""
START_S: Final = 15.0
"""How long a change waits for a learner that has not connected."""
RESTART_S: Final = 600.0
"""How long a change waits for a learner that has disconnected. A learner has no links while it loads its snapshot."""
DRAIN_S: Final = DRAIN_MAX_S + 2
"""How long a change waits for leaving voters to drain. After its removal, a voter cannot push a popped element back."""
STRAGGLERS_S: Final = 5.0
"""How long a change waits for the remaining voters, once a quorum has entered the new epoch."""
ENTER_S: Final = 60.0
"""How long a change waits for a quorum to enter the new epoch. After that its outcome is `Unknown`."""
LEASE_S: Final = 10.0
"""A job that no client has asked about for this long is given up, unless it has begun to drain or propose. So a
killed command leaves no change that happens an hour later."""
PROMOTED_S: Final = 600.0
"""For this long after the voters have promoted a latecomer, a request to replace that site succeeds without a learner.
A script that starts a late site and replaces it cannot know whether the voters were faster."""
JOBS_KEPT: Final = 16
"""The most jobs that are remembered for polling. The oldest one that is not active is dropped first."""
_PASSING: Final = TRANSIENT | {"too_new"}
"""The reasons for Rejected that `declare_local_reads` retries. `too_new` ends once a new cluster's voters have met."""


class Job(PatientWaiter):
    """The state of one requested change. It is also the `Waiter` that receives the outcome of the change's Stop."""

    def __init__(
        self,
        change: ChangeRequest,
        timeout_s: float,
        progress: Callable[[str], object] | None = None,
        *,
        dry_run: bool = False,
        is_automatic: bool = False,
    ) -> None:
        """Create a job. `progress` is called with each new progress message.

        A `dry_run` ends before anything is drained or proposed. Other jobs wait for a job that `is_automatic`.
        """
        if not (isinstance(timeout_s, int | float) and timeout_s > 0):
            raise ConfigError(f"a timeout is a number of seconds above 0, not {timeout_s!r}")
        self.change = change
        self.is_dry_run = dry_run
        self.is_automatic = is_automatic
        self.began_s = trio.current_time()
        self.asked_us = now_us()
        """See `Change.asked_us`."""
        self.deadline_s = self.began_s + timeout_s
        """The trio time after which the job stops waiting, for a precondition or for a late Stop."""
        self.lease_s = math.inf
        """The trio time at which a waiting job is given up. Each poll renews it, and a cancel sets it to -inf."""
        self.state = "waiting"
        """The job's phase: `waiting`, then `proposed`, and at last `done` or `failed`."""
        self.patience_s = WAIT_S
        """How long a failed precondition may keep the job in `proposed`, with drained voters. It then waits again.

        The time doubles whenever that happens, since a learner on a slow disk needs longer after every drain.
        """
        self.text = ""
        """The latest progress message."""
        self.error: EpaxosError | None = None
        """The error with which a remote client's job has failed."""
        self._send_outcome, self.outcomes = trio.open_memory_channel[Rejected | Unknown | None](2)
        """The outcome of the Stop. After `Unknown`, the late outcome may follow."""
        self.met: set[str] = set()
        """The names of the change's learners that have been connected at some time during this job."""
        self._progress = progress
        self._firsts: dict[str, tuple[float, int]] = {}
        """For each task of `estimate`: the trio time at which the most work was left, and that amount of work."""

    def say(self, text: str) -> None:
        """Set the progress message, and pass it to the callback if it has changed."""
        if text != self.text and self._progress is not None:
            self._progress(text)
        self.text = text

    def estimate(self, task: str, left: int) -> str:
        """Return a phrase with the remaining time of a task, or an empty text if there is no estimate.

        The estimate uses the task's mean rate since the moment at which it had the most work left.
        """
        now_s = trio.current_time()
        if task not in self._firsts or left > self._firsts[task][1]:
            self._firsts[task] = now_s, left
        began_s, first = self._firsts[task]
        return f", about {math.ceil(left * (now_s - began_s) / (first - left))} s left" if 0 < left < first else ""

    def reply(self, first: int, count: int, data: bytes) -> None:
        self._send_outcome.send_nowait(None)

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        self._send_outcome.send_nowait(error)

    def after_deadline(self) -> Waiter:
        return self


class ChangeRunner:
    """Runs the changes of members, protocol or local reads that operators request from this incarnation."""

    def __init__(self, membership: Membership, put: Callable[[Change], None]) -> None:
        self._membership = membership
        self._roster = membership.roster
        self._engine = membership.engine
        self._put = put
        self.active: Job | None = None
        """The job in progress, if any. Dry runs and the empty change are never active."""
        self._jobs: dict[str, Job] = {}
        """The jobs of remote clients, by the token that the client chose, oldest first."""
        self.nursery: trio.Nursery | None = None
        """The nursery for the jobs of remote clients. `incarnation.py` sets it. It is None unless the replica runs."""

    # ---------------------------------------------------------------------------------------------- for remote clients

    def start(self, token: str, change: ChangeRequest, timeout_s: float, *, dry_run: bool = False) -> None:
        """Start a job in the background. A repeated call with the same token starts no second job."""
        if token not in self._jobs and self.nursery is not None:
            if len(self._jobs) >= JOBS_KEPT:
                del self._jobs[next(key for key, job in self._jobs.items() if job is not self.active)]
            self._jobs[token] = Job(change, timeout_s, dry_run=dry_run)
            self.nursery.start_soon(self._run, self._jobs[token])

    def poll(self, token: str, *, cancel: bool = False) -> dict[str, Any]:
        """Return the state of a job, and renew its lease or `cancel` it. Raises Unknown for an unknown token."""
        job = self._jobs.get(token)
        if job is None:
            raise Unknown(f"this replica knows no such change: it may have restarted. {UNDECIDED}")
        job.lease_s = -math.inf if cancel or job.lease_s == -math.inf else trio.current_time() + LEASE_S
        error = job.error
        if isinstance(error, Rejected):
            return {"state": job.state, "text": error.detail, "error": "Rejected", "reason": error.reason}
        return {"state": job.state, "text": str(error or job.text), "error": error and type(error).__name__}

    async def _run(self, job: Job) -> None:
        try:
            await self.carry_out(job)
            job.state = "done"
        except EpaxosError as error:
            job.state, job.error = "failed", error

    # ------------------------------------------------------------------------------------------------------- the steps

    async def carry_out(self, job: Job) -> None:
        """Run a job, and return when a quorum has entered the new epoch. Raises ConfigError, Rejected or Unknown.

        A dry run, and a change that is already in force, return after the checks.
        """
        if job.change == ChangeRequest():
            return await self._change(job)
        await self._overcome(job, self._check_promotion)
        if (active := self.active) is not None:
            raise Rejected("busy", f"another change is in progress ({active.change}): wait for it, or interrupt it")
        self.active = None if job.is_dry_run else job
        try:
            return await self._change(job)
        except Rejected as error:
            # A latecomer's promotion counts as success only after the whole wait. The operator may be moving that site
            # to a learner that has not connected yet.
            if error.reason == "closed" or job.met or not self._was_promoted(job.change, job.began_s - PROMOTED_S):
                raise
        finally:
            if self.active is job:
                self.active = None
                self._membership.drain(())

    def _check_promotion(self) -> FailedPrecondition | None:
        if self.active is None or not self.active.is_automatic:
            return None
        return FailedPrecondition(f"the voters are promoting {self.active.change.add[0]}", "busy", ENTER_S)

    def _was_promoted(self, change: ChangeRequest, since_s: float) -> bool:
        """True if a change only replaces latecomers promoted since `since_s`, and no learner has their names."""
        membership, roster = self._membership, self._roster
        running = [peer for peer in roster.voters(roster.configuration) if peer.is_linked or peer is roster.me]
        promoted = {peer.name for peer in running if membership.promoted_s.get(peer.disk, -math.inf) >= since_s}
        promoted -= membership.absent_learners()
        only_replaces = bool(change.add) and change == ChangeRequest(add=change.add, remove=change.add)
        return only_replaces and all(name in promoted and not self._candidates(change, name) for name in change.add)

    async def declare_local_reads(self, wanted: LeaseChange, timeout_s: float, *, dry_run: bool) -> None:
        """Carry out a change of local reads that a program requests at every start, perhaps at several replicas.

        If that lease table is already in force, this needs no quorum. Otherwise the change is tried until `timeout_s`
        is over, since the other replicas may still be starting. Raises as `carry_out`.
        """
        change = ChangeRequest(leases=wanted)
        deadline_s = Job(change, timeout_s).deadline_s
        while True:
            known = self._roster.newest
            if known is not None:
                wanted.check(known.names, known.leases)
                if wanted.is_in_force(known.leases):
                    return None
            try:
                left_s = max(deadline_s - trio.current_time(), STEP_S)
                return await self.carry_out(Job(change, left_s, dry_run=dry_run))
            except Rejected as error:
                if dry_run or error.reason not in _PASSING or trio.current_time() >= deadline_s:
                    raise
            await trio.sleep(STEP_S)

    async def _change(self, job: Job) -> None:
        """Check, drain and propose, and repeat that until the job's own Stop ends the epoch.

        The empty change is repeated too, since it may have lost to an old Stop that this replica had missed.
        """
        await self._overcome(job, lambda: self._engine.preflight.check_own(self._roster.me.name))
        job.change.check(self._current.names)
        if job.change.leases is not None:
            job.change.leases.check(self._current.names, self._current.leases)
        changes = self._membership.changes
        is_made = partial(self._was_promoted, job.change, job.began_s)

        def check() -> FailedPrecondition | None:
            if job.change != ChangeRequest() and self._membership.changes != changes:
                raise Rejected("busy", "another change came first, and this one was not made: see `epaxos members`")
            return None if is_made() else self._check(job)

        repeat_until_s = math.inf  # bounds the repeats, or a voter whose link always breaks could never be removed
        while True:
            await self._overcome(job, check)
            if job.is_dry_run or self._is_in_force(job.change) or is_made():
                return
            if job.change.remove:
                job.state = "proposed"  # the drain may disconnect the job's own client
                await self._drain(job)
                repeat_until_s = min(repeat_until_s, trio.current_time() + DRAIN_S)
                undrained = self._undrained(job)
                job.asked_us = now_us()
                await self._overcome(job, check)
                if is_made():
                    return
                if job.state == "waiting":
                    continue
                # Drain again if a voter has resumed taking clients, as it does when its link to this replica breaks.
                if self._undrained(job) - undrained and trio.current_time() < min(job.deadline_s, repeat_until_s):
                    continue
            following = self._following(job.change)
            if await self._propose(job, following):
                await self._await_entry(job, following)
                return
            await trio.sleep(STEP_S)

    def _is_in_force(self, change: ChangeRequest) -> bool:
        """True if a change only asks for the present protocol and quorum, or for the present lease table."""
        current = self._current
        if change.leases is not None:
            return change.leases.is_in_force(current.leases)
        is_same_protocol = change._replace(quorum=None) == ChangeRequest(protocol=current.protocol)
        return is_same_protocol and change.options(current.n) in (None, current.options)

    async def _overcome(self, job: Job, find: Callable[[], FailedPrecondition | None]) -> None:
        """Poll `find` until it reports no failed precondition.

        Raises Rejected if a failed precondition lasts too long, the job's deadline or lease expires, or the replica
        shuts down.
        """
        kind, since_s = None, 0.0
        began_s = trio.current_time()
        while True:
            now_s = trio.current_time()
            if self.nursery is None:
                raise Rejected("closed", "the replica has shut down")
            if job.state == "waiting" and now_s > job.lease_s:
                raise Rejected("closed", "the command that asked for the change has ended. Nothing was changed")
            found = find()
            if found is None:
                return
            if kind != (found.reason, found.wait_s, len(job.met)):  # a newly connected learner restarts the wait
                kind, since_s = (found.reason, found.wait_s, len(job.met)), now_s
            wait_s = min(found.wait_s, WAIT_S) if job.is_dry_run else found.wait_s
            text = found.text + job.estimate(*found.work)
            if now_s >= min(since_s + wait_s, job.deadline_s):
                would_wait = job.is_dry_run and found.wait_s > WAIT_S
                outcome = "The change would wait for that" if would_wait else "Nothing was changed"
                raise Rejected(found.reason, f"{text}. {outcome}")
            if job.state == "proposed" and now_s >= began_s + job.patience_s:
                job.state = "waiting"
                job.patience_s *= 2
                if job is self.active:
                    self._membership.drain(())
            job.say(text if wait_s > WAIT_S or now_s - since_s > 1 else "checking the replicas")
            await trio.sleep(STEP_S)

    async def _drain(self, job: Job) -> None:
        """Ask the voters that leave to drain their clients, and wait up to `DRAIN_S` for that."""
        self._membership.drain(tuple(peer.disk for peer in self._leaving(job)))
        began_s = trio.current_time()
        with trio.move_on_after(DRAIN_S):
            while busy := self._undrained(job):
                job.say(f"draining the clients of {' '.join(sorted(busy))}")
                await trio.sleep(STEP_S)
        job.deadline_s += trio.current_time() - began_s  # draining does not count against the job's timeout

    def _leaving(self, job: Job) -> list[Peer]:
        return [peer for peer in self._roster.voters(self._current) if peer.name in job.change.remove]

    def _undrained(self, job: Job) -> set[str]:
        """Return the names of the voters that leave, and may still have clients."""
        return {peer.name for peer in self._leaving(job) if not self._is_drained(peer)}

    def _is_drained(self, peer: Peer) -> bool:
        if peer is self._roster.me:
            return self._membership.report().is_drained
        return not peer.up or peer.report.is_drained

    async def _propose(self, job: Job, following: Configuration) -> bool:
        """Propose the Stop for `following`. Return True if it has ended the epoch, and False if the engine was busy.

        The engine answers "busy" if another Stop has won, for example. Other errors are raised.
        """
        job.state = "proposed"
        job.say(f"committing epoch {following.epoch}")
        deadline_us = now_us() + self._roster.file.limits.request_timeout_ms * 1_000
        self._put(Change(job, following, deadline_us, job.asked_us))
        error = await job.outcomes.receive()
        if isinstance(error, Unknown) and job.change.add:  # only a change that adds voters has a caller's timeout
            error = await self._await_late(job, following, error)
        if isinstance(error, Unknown):
            raise Unknown(f"{error}. {UNDECIDED}")
        if error is not None and (error.reason != "busy" or trio.current_time() >= job.deadline_s):
            raise error
        return error is None

    async def _await_late(self, job: Job, following: Configuration, unknown: Unknown) -> Rejected | Unknown | None:
        """Return the outcome of a Stop whose deadline has passed, or `unknown` once the job can wait no longer.

        The Stop itself gets no later deadline. With one, it could wait at a cut-off replica, and be proposed long after
        its preflight check.
        """
        while self.nursery is not None and trio.current_time() < min(job.deadline_s, job.lease_s):
            job.say(f"epoch {following.epoch} is not committed yet: keep all replicas running, and see `epaxos status`")
            with trio.move_on_after(STEP_S):
                error = await job.outcomes.receive()
                job.asked_us = now_us()
                return Rejected("busy", "another change came first") if isinstance(error, Rejected) else error
        return unknown

    async def _await_entry(self, job: Job, following: Configuration) -> None:
        """Wait until a quorum of the new voters has entered the epoch, and up to `STRAGGLERS_S` for all that are up."""
        voters, began_s = self._roster.voters(following), trio.current_time()
        while True:
            late = [peer for peer in voters if peer.epoch < following.epoch]
            waited_s, names = trio.current_time() - began_s, " ".join(peer.name for peer in late)
            if len(voters) - len(late) >= needed(following):
                if waited_s >= STRAGGLERS_S or not any(peer.up for peer in late):
                    return
            elif waited_s >= ENTER_S or self.nursery is None:
                raise Unknown(
                    f"epoch {following.epoch} is committed, and has no quorum without {names}. Start that replica, "
                    "and keep all others running, the removed ones too"
                )
            job.say(f"waiting for {names} to enter epoch {following.epoch}")
            await trio.sleep(STEP_S)

    # ------------------------------------------------------------------------------------------------ the next voters

    @property
    def _current(self) -> Configuration:
        assert self._roster.configuration is not None
        return self._roster.configuration

    def _check(self, job: Job) -> FailedPrecondition | None:
        """Return what the change lacks, if anything: a learner, or a precondition of the engine's preflight check."""
        for name in job.change.add:
            if found := self._check_learner(job, name):
                return self._engine.preflight.check_present() or found
        following = self._following(job.change)
        found = None if job.change.leases is None else self._check_lease(following)
        return found or self._engine.preflight.check(following, job.asked_us)

    def _check_lease(self, following: Configuration) -> FailedPrecondition | None:
        """Return a failed precondition if a new length of the leases is too short."""
        table, before, rtt_us = following.leases, self._current.leases, self._roster.diameter_us
        if table is None:
            return None
        if table.lease_us < shortest_lease_us(rtt_us) and (before is None or table.lease_us != before.lease_us):
            text = (
                f"a lease of {table.lease_us // 1_000} ms would lapse between two renewals, since a round trip takes "
                f"up to {rtt_us / 1_000:.0f} ms: choose {shortest_lease_us(rtt_us) // 1_000} ms or more"
            )
            return FailedPrecondition(text, "malformed")
        return None

    def _candidates(self, change: ChangeRequest, name: str) -> list[Peer]:
        """Return the learners with this name. A removed disk does not count for `replace`, which may be repeated."""
        named = [peer for peer in self._roster.learners() if peer.name == name and peer.report.peer]
        for role in (LEARNER, READ_REPLICA, *(() if name in change.remove else (REMOVED,))):
            if found := [peer for peer in named if self._membership.role_of(peer) == role]:
                return found
        return []

    def _check_learner(self, job: Job, name: str) -> FailedPrecondition | None:
        """Return a failed precondition unless exactly one reachable learner has this name.

        Raises ConfigError for a read replica.
        """
        found = self._candidates(job.change, name)
        is_store = (machine := self._membership.rollback_check.me.machine) == MACHINE_KEY_VALUE
        if not found and (name in job.met or name in self._membership.absent_learners()):
            return FailedPrecondition(
                f"{name} has disconnected: it loads its snapshot, or has stopped, or its link is down", wait_s=RESTART_S
            )
        if not found and self._current.names == (name,):  # that learner's file would name no other replica to dial
            advice = f"list both machines under different names, and run `epaxos members replace {name} --with NAME`"
            return FailedPrecondition(
                f"no learner {name} is connected. To move the only voter, {advice}", wait_s=START_S
            )
        if not found:
            start = f"`epaxos replica {name} --join --data DIR`" if is_store else join_option(machine)
            start += " and a file that lists a running voter"
            return FailedPrecondition(
                f"no learner {name} is connected: start it on an empty directory, with {start}", wait_s=START_S
            )
        if len(found) > 1:
            places = " and ".join(peer.report.peer for peer in found)
            return FailedPrecondition(
                f"several learners are called {name}, at {places}: stop all but one", wait_s=START_S
            )
        if found[0].report.is_read_replica:
            advice = "restart it without --read-replica and without `read_replica` in its table"
            advice += "" if is_store else ". Let its program pass `join=True` in place of `read_replica=True`"
            raise ConfigError(f"{name} is a read replica: {advice}, and it can be promoted")
        if parts := differences(self._roster.me.report.release, found[0].report.release):
            advice = f"Start it with the release of {self._roster.me.name}, and deploy before or after the change"
            raise ConfigError(f"{name} could not run the calls of the voters: it differs in {parts}. {advice}")
        job.met.add(name)
        if not found[0].up:
            address, advice = found[0].report.peer, "check that address"
            for voter in self._roster.voters(self._current):
                # The host name may have moved while the old voter still runs. `Roster.addresses` then skips it.
                if voter.up and voter.report.peer == address:
                    advice = (
                        f"the running voter {voter.name} has that address too. Give the learner another address, or "
                        f"stop that voter if `epaxos health --without {voter.name}` succeeds"
                    )
            return FailedPrecondition(f"{name} cannot be reached at {address}: {advice}", wait_s=START_S)
        return None

    def _following(self, change: ChangeRequest) -> Configuration:
        """Return the next configuration. A replaced voter keeps its position."""
        current = self._roster.identified(self._current)
        voters = {
            each.name: each for each in current.voters if each.name not in change.remove or each.name in change.add
        }
        for name in change.add:
            peer = self._candidates(change, name)[0]
            voters[name] = Member(NO_MEMBER, name, peer.disk, peer.report.peer, peer.report.client)
        following = current.successor(
            voters=voters.values(), protocol=change.protocol, options=change.options(len(voters))
        )
        if change.leases is None:
            return following
        return following._replace(leases=change.leases.applied_to(current.leases, self._roster.diameter_us))
