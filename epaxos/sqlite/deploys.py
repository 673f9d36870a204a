"""One replica's part in the deploy of an edited `run`. None of this guards the state, which `revisions.py` does."""

from __future__ import annotations

from contextlib import suppress
from typing import Final, Protocol as Interface, cast

import trio

from epaxos.errors import EpaxosError, Rejected
from epaxos.machines.source import SOURCE_SINCE
from epaxos.replica import Replica
from epaxos.shell.deploys.facts import other_voters, pausing
from epaxos.sqlite.revisions import Revision

STOP_S: Final = 10.0
"""The longest wait of a clean stop for the commands of `run` to be saved."""


class Machine(Interface):
    """What a deploy needs of `SqliteMachine`."""

    _revision: Revision | None
    _in_force: dict[int, str]
    _is_temporary: bool
    has_unsaved_calls: bool

    async def _all_committed(self) -> None: ...


class Deploy:
    """Pauses `run` while voters differ in it, and has snapshots taken for the code that cannot run logged commands."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    @property
    def _machine(self) -> Machine:
        return cast(Machine, self._replica.machine)

    @property
    def revision(self) -> Revision | None:
        """The revision that a command of `run` names now, if any."""
        return self._machine._revision if self._replica.cluster_version >= SOURCE_SINCE else None

    @property
    def pause(self) -> str:
        """Why `run` is paused, or an empty text."""
        if (own := self.revision) is None:
            return ""
        voters = other_voters(self._replica.dispatcher.driver)
        theirs = {each.name: Revision.split(each.report.revision)[0] or own for each in voters}
        if not (found := pausing(voters, lambda each: own.excludes(theirs[each.name]))):
            return ""
        causes = ", ".join(f"{each.name} has {theirs[each.name]}" for each in found)
        return f"`run` is paused: {self._replica.name} has {own}, {causes}. Finish the deploy, or roll it back"

    def switch(self) -> bytes:
        """Return the call of the SWITCH that must come before a command of `run`, or nothing. Raises Rejected."""
        if why := self.pause:
            raise Rejected("too_new", why)
        own = self.revision
        if own is None or (before := self._machine._in_force.get(own.version, "")) == own.source:
            return b""
        voters = other_voters(self._replica.dispatcher.driver)
        if before and any(each.is_linked and not each.report.peer for each in voters):
            raise Rejected("busy", "a voter has yet to tell which `run` it has")
        return own.pack() + before.encode()

    async def help_peers(self) -> None:
        """Take the snapshot that a voter awaits, since it cannot run a command."""
        with suppress(EpaxosError):  # the next look tries again
            driver = self._replica.dispatcher.driver
            snapshots = driver.engine.snapshots
            awaited = max(
                (each.report.awaited_checkpoint for each in other_voters(driver) if each.is_linked), default=0
            )
            is_able = driver.membership.is_voter and snapshots.has_state and not snapshots.is_writing
            if is_able and awaited > (snapshots.newest.number if snapshots.newest else 0):
                await self._replica.dispatcher.checkpoint()

    async def save(self) -> None:
        """Before a clean stop: leave no command of `run` for the next start, which may have other code."""
        with suppress(EpaxosError), trio.move_on_after(STOP_S):
            if not (machine := self._machine).has_unsaved_calls:
                return
            if machine._is_temporary:
                self._replica.dispatcher.demand_quorum()
                await self._replica.dispatcher.checkpoint()
            else:
                await machine._all_committed()
