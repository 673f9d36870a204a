"""The sessions that their callers have left while a command could still execute: the opening, or a copy of a list.

Say that such a session went on at once. A new command could get the number of an old copy, and so that copy's result.
Say that it were forgotten. Callers that give up 100 times a second would fill the cluster's table of sessions. Ending
each would not do either, since that takes a Barrier, which holds up the commands of all sites.

So a session is used again once all its numbers have executed: any later copy is then a repeat, without an effect. Only
the sessions whose copies never come are ended, many with one Barrier.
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
"""One replica's abandoned sessions are ended before they take more than this share of `limits.sessions`."""


class AbandonedSessions:
    """The abandoned sessions of one replica handle. All are FIFO, or none is."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._most = min(ENDS_MAX, math.ceil(dispatcher.driver.config.limits.sessions / TABLE_SHARE))
        self._sent: dict[BareSession, int] = {}
        """For each session, the oldest first: the highest number that it has given to a command."""
        self._ending: list[tuple[Proposal, dict[BareSession, int]]] = []
        """The Barriers that are under way, each with its sessions."""

    def add(self, session: BareSession, sent: int) -> None:
        """Keep a session, in which copies up to the number `sent` may yet execute."""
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
        """Keep the sessions of each Barrier that has failed, for the next Barrier.

        They get a number that never executes. The failed Barrier may still end them, so no caller may use them.
        """
        ending = self._ending
        self._ending = [(proposal, ended) for proposal, ended in ending if proposal.left]
        for proposal, ended in ending:
            if isinstance(proposal.outcomes[0], EpaxosError):
                self._sent |= dict.fromkeys(ended, -1)
