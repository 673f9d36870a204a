"""Proposes the switch to a new `machine_version` of a program's machine, and reports if the deploy is unfinished.

The switch is a Barrier, so all replicas agree on which commands come before it. The applier stops a replica whose code
is too old for the new version. So the correctness of answers does not depend on this module, but availability does: **a
voter proposes the switch only when every member has told it, on the present link between the two, that it runs the new
version.** `Rollout._late` has that rule, and says which replicas are members.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any, Final

import trio

from epaxos.engine.core import Engine
from epaxos.engine.epochs.position import pack_switch
from epaxos.engine.submission import NO_CLIENT, Submit
from epaxos.machines.interface import SNAPSHOT_VERSIONS, StandIn, VersionedMachine
from epaxos.machines.opaque import OpaqueMachine
from epaxos.machines.release import differences
from epaxos.machines.rerun import VARIABLE
from epaxos.node.observe.logger import Log
from epaxos.node.peers.rollback_check import RollbackCheck
from epaxos.node.peers.roster import Peer, Roster
from epaxos.runtime.clock import next_tick, now_us

LOOK_S: Final = 1.0
SWITCH_US: Final = 2_000_000
"""The deadline of a proposed switch. The switch is then proposed again, which is harmless if both execute."""


def other_releases(roster: Roster) -> Iterator[str]:
    """Yield a text for `code_defects` about each linked voter that has another release."""
    for peer in roster.others():
        own, theirs = (each.report.release or each.report.local_release for each in (roster.me, peer))
        if peer.is_linked and (parts := differences(own, theirs)):
            yield f"{peer.name} runs another release, which differs in {parts}: finish the deploy, or roll it back"


class Rollout:
    """The task that proposes the switch of `machine_version`, and reports on it, during one incarnation."""

    def __init__(
        self, engine: Engine, machine: OpaqueMachine, check: RollbackCheck, put: Callable[[Submit], None], log: Log
    ) -> None:
        self._engine = engine
        self._applied = engine.applied
        self._machine = machine.machine
        self._own = machine.version
        self._roster = check.roster
        self._put = put
        self._log = log
        self._again_us = 0
        self._linking_s = math.inf
        """The trio time since which peers have been able to connect: the end of the replay, or of a restore."""

    @property
    def _is_due(self) -> bool:
        return self._applied.sessions.machine_version < self._own and self._engine.snapshots.has_state

    @property
    def _peers(self) -> list[Peer]:
        return [*self._roster.others(), *self._roster.learners()]

    @property
    def is_bootstrapping(self) -> bool:
        """True while a new cluster has not yet switched to the `machine_version` of its code.

        Commands wait meanwhile. Otherwise they would run under version 1.
        """
        if not (self._is_due and self._applied.is_blank):
            return False
        heard = [peer.report for peer in self._peers if peer.report.peer]
        return all(each.is_blank and each.machine_version >= self._own for each in heard)

    @property
    def _is_restored(self) -> bool:
        return self._roster.newest is not None and self._roster.newest.restored

    @property
    def _returns_since_s(self) -> float:
        """A replica whose link has ended since this trio time may be about to connect. Just after a start, any may."""
        limits = self._roster.file.limits
        since_s = trio.current_time() - (limits.reconnect_max_ms + limits.handshake_timeout_ms) / 1e3
        return -math.inf if since_s < self._linking_s else since_s

    def _late(self) -> list[str]:
        """Return the members that are not known to run this replica's version, and so hold up the switch.

        A report that came over an earlier link does not count: its sender may have gone back to the old code meanwhile.
        The voters of a new cluster are the exception. These replicas count as members:

        - The voters. Only a new cluster goes ahead without the voters that are down, once a majority has shown that the
          cluster is new. A replica cannot tell that alone: at its first start it has run no command, however old its
          cluster is.
        - During a restore, the voters of the cluster file, since only one of them votes so far.
        - The learners that have a link to this replica.
        - The replicas that may be about to connect. These are the replicas that have just lost their link. Just after a
          start, they also include every replica that was ever met, or that the cluster file lists. Say that the only
          voter restarts with new code. Its read replica still runs the old code, and connects a second later. A new
          cluster expects only the voters that it has not seen since the start, which may be running old code. If it
          expected the others too, its first commands would wait for a crashed voter.
        - The replicas that another voter expects for the last two reasons. This replica may never have met them.
        """
        roster = self._roster
        current = [each for each in self._peers if each.has_reported and each.report.machine_version >= self._own]
        is_new = self.is_bootstrapping and roster.has_quorum
        members = [(each.name, each.disk) for each in self._peers if each.is_linked or not is_new]
        names = {disk: name for name, disk in roster.met_since(-math.inf)}
        expected = [(names.get(disk, "a learner"), disk) for each in current for disk in each.report.expected]
        since_s = self._returns_since_s
        met = [*roster.met_since(since_s), *expected]
        seen = [each for each in roster.others() if each.report.peer or each.lost_s > -math.inf]
        not_awaited = {each.disk for each in seen if is_new}
        members += [(name, disk) for name, disk in met if disk not in not_awaited]
        disks = {each.disk for each in (roster.me, *current)}
        late = [name for name, disk in members if disk not in disks]
        listed = {*roster.file.voters} if self._is_restored else set()
        if since_s == -math.inf and not is_new:
            listed |= {*roster.file.names} - {*roster.file.voters}
        late += sorted(listed - {each.name for each in (roster.me, *current)})
        # List each name once: a learner on a new disk has the name of the voter that it replaces.
        return list(dict.fromkeys(late))

    def _expected(self) -> tuple[str, ...]:
        """Return the disks of the replicas that have a link to this one, or may be about to connect."""
        linked = {each.disk for each in self._peers if each.is_linked}
        return tuple(sorted(linked.union(disk for _, disk in self._roster.met_since(self._returns_since_s))))

    def look(self) -> None:
        """Tell the peers of this replica's code, and propose the switch if it is due."""
        me = self._roster.me
        engine = self._engine
        self._linking_s = math.inf if self._is_restored else min(self._linking_s, trio.current_time())
        knows_old_code = any(each.report.peer and each.report.machine_version < self._own for each in self._peers)
        is_blank = self._own > 1 and self._applied.is_blank and not knows_old_code
        me.report = me.report._replace(machine_version=self._own, is_blank=is_blank)
        me.report = me.report._replace(expected=self._expected() if self._is_due and engine.lane is not None else ())
        # A read replica without the machine can follow the log under any version, so it must not hold up a switch.
        if isinstance(self._machine, StandIn) and me.report.is_read_replica:
            me.report = me.report._replace(machine_version=SNAPSHOT_VERSIONS, is_blank=True)
        may_propose = engine.lane is not None and not engine.is_cut_off
        if self._is_due and may_propose and now_us() >= self._again_us and not self._late():
            self._again_us = now_us() + SWITCH_US
            self._put(Submit(NO_CLIENT, 0, pack_switch(self._own), 1, self._again_us))

    async def run(self) -> None:
        """Log what the start has found. Then call `look` every `LOOK_S`, until cancelled."""
        if differing := self._applied.differing:
            text = f"after {VARIABLE} or a reset, `apply` has given other results than before, first for {differing}"
            self._log.event("code_differs", text)
        in_force = self._applied.sessions.machine_version
        while isinstance(self._machine, VersionedMachine):
            self.look()
            await next_tick(LOOK_S)
            if in_force != (in_force := self._applied.sessions.machine_version):
                self._log.event("version_switched", f"machine_version {in_force} is in force")

    @property
    def defects(self) -> list[str]:
        """The texts that this deploy adds to `code_defects` in the status."""
        found = []
        if self._is_due:
            if late := self._late():
                until = f"it runs at {' '.join(late)} too. Deploy it there, or replace a member that is lost"
                until += ". If `epaxos members remove` has succeeded for a replica, stop that replica"
            else:
                until = "its switch has executed"
            in_force = self._applied.sessions.machine_version
            found.append(f"its code has machine_version {self._own}, but {in_force} is in force until {until}")
        if self._roster.me.report.local_release:  # objects and SQLite report and log their releases themselves
            found += other_releases(self._roster)
        return found

    def status(self) -> dict[str, Any]:
        """Return the fields for the status."""
        awaited = self._late() if self._is_due else []
        return {"own_machine_version": self._own, "switch_awaits": awaited}
