"""Reuses or ends the sessions whose callers gave up while a command, or the opening, could still execute.

Such a session cannot be reused at once: a new command could get the number, and so the result, of an old command. It
cannot be forgotten: callers that give up 100 times a second would fill the cluster's table of sessions. Nor can each be
ended alone, since that takes a Barrier, which holds up the commands of all sites.

So a session is reused once all its numbers have executed: any later copy of a command is then a harmless repeat. A
session whose commands never execute is ended, together with many others in one Barrier.
"""

import math
from contextlib import suppress
from itertools import islice
from typing import Final

from epaxos.engine.apply.session_expiry import ENDS_MAX
from epaxos.engine.sessions.stamps import Ended, pack_end
from epaxos.errors import EpaxosError, Rejected
from epaxos.node.calls.bare_session import BareSession
from epaxos.node.calls.dispatcher import Dispatcher
from epaxos.node.calls.proposals import Proposal

TABLE_SHARE: Final = 20
"""Abandoned sessions are ended once one replica has `limits.sessions / TABLE_SHARE` of them."""


class AbandonedSessions:
    """The abandoned sessions of one replica handle. Either all of them are FIFO, or none is."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._most = min(ENDS_MAX, math.ceil(dispatcher.driver.config.limits.sessions / TABLE_SHARE))
        self._sent: dict[BareSession, int] = {}
        """The highest number that each session has given to a command. The oldest session comes first."""
        self._ending: list[tuple[Proposal, dict[BareSession, int]]] = []
        """The Barriers that are under way, each with its sessions."""

    def add(self, session: BareSession, sent: int) -> None:
        """Keep a session whose commands up to the number `sent` may yet execute."""
        self._sent[session] = sent

    def take(self) -> tuple[BareSession, int] | None:
        """Remove an open session whose numbers have all executed, and return it with its last number, or None."""
        for session, sent in self._sent.items():
            if self._dispatcher.is_open(session.id) and self._dispatcher.last_executed(session.id) == sent:
                return session, self._sent.pop(session)
        return None

    async def end_if_many(self) -> None:
        """Propose to end the sessions if there are many. Raises Rejected."""
        self._take_back()
        while len(self._sent) >= self._most:
            await self._end()

    async def close(self) -> None:
        """End all sessions, unless there is no quorum. The caller sets the deadline."""
        self._take_back()
        with suppress(Rejected):
            while self._sent and not self._dispatcher.is_cut_off:
                await (await self._end()).wait()

    async def _end(self) -> Proposal:
        ended = dict(islice(self._sent.items(), ENDS_MAX))
        for session in ended:
            del self._sent[session]
        try:
            proposal = await self._dispatcher.send_packed(pack_end(Ended(each.id, None) for each in ended))
        except BaseException:  # nothing was submitted
            self._sent |= ended
            raise
        self._ending.append((proposal, ended))
        return proposal

    def _take_back(self) -> None:
        """Put the sessions of each failed Barrier back, so that the next Barrier ends them.

        They get the number -1, which never executes. So `take` skips them, since the failed Barrier may still end them.
        """
        ending = self._ending
        self._ending = [(proposal, ended) for proposal, ended in ending if proposal.left]
        for proposal, ended in ending:
            if isinstance(proposal.outcomes[0], EpaxosError):
                self._sent |= dict.fromkeys(ended, -1)
