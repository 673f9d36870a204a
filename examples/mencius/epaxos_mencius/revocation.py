"""The first phase of Paxos for a run of one owner's indices, and the choice of when to begin it.

The replica after a suspected owner revokes its indices ahead of their use, so that commands do not wait for that. If
the log stands still for another reason, say because a revoker has died, each replica in turn revokes the first open
index. Safety depends on none of this.
"""

from collections.abc import Iterator
from typing import Final

from epaxos.protocols.kit import NOP, Payload
from epaxos_mencius.log import Log, Vote
from epaxos_mencius.messages import Prepare, Promise
from epaxos_mencius.rounds import SILENT_ROUNDS, Rounds

ATTEMPT_ROUNDS: Final = 3
"""The rounds for which a revocation is left alone. It needs two."""
AHEAD_MIN: Final = 4
"""The indices that a suspected owner loses ahead of an idle log."""
RUN_MAX: Final = 1024
"""The most indices of one Prepare, which bounds the answers to it."""


class Revoker:
    """The revocations of one replica. It has at most one for each owner."""

    def __init__(self, me: int, n: int, log: Log, rounds: Rounds) -> None:
        self.count = 0
        """The number of revocations that it has begun."""
        self.recent_batches = 0.0
        """The batches that were decided in about the last four rounds."""
        self._me, self._n = me, n
        self._log = log
        self._rounds = rounds
        self._own: dict[int, Prepare] = {}
        """The last Prepare of this replica for each owner."""
        self._reports: dict[int, dict[int, Vote | None]] = {}
        """For each index of those that still lacks a majority: the vote of each replica that has promised."""
        self._held_until = [0] * n
        """For each owner, the round before which this replica begins no revocation."""
        self._moved = (0, 0)
        """`Log.decided`, and the last round in which that rose or nothing waited."""
        self._overdue_ping = 0
        """The first Ping since the log has stood still for too long."""

    def due(self, known: int) -> Iterator[Prepare]:
        """Begin the revocations that the log needs to be decided up to `known`."""
        log, rounds = self._log, self._rounds
        # The paper's β. A revocation begins when half is used up, and takes two rounds. With more, a peer that returns
        # would make all others skip more.
        ahead = self._n * (AHEAD_MIN + int(self.recent_batches))
        if log.decided >= known or log.decided != self._moved[0]:
            self._moved = (log.decided, rounds.count)
        for owner in sorted(rounds.suspects):
            if self._rank(owner) == 0 and self._is_free(owner):
                # A replica that lags leaves out what its peers have decided.
                first = log.first_of(owner, max(log.decided, *(pong.decided for pong in rounds.pongs.values())))
                while not log.is_open(first):
                    first += self._n
                if first <= known + ahead // 2:
                    yield self._begin(first, known + ahead)
        owner, waited = log.owner(log.decided + 1), rounds.count - self._moved[1]
        # An owner that is heard may have the decision in the queue of its link, so first its Pong must arrive.
        is_queued = owner in rounds.pongs.keys() - rounds.suspects and rounds.pongs[owner].number < self._overdue_ping
        if waited <= SILENT_ROUNDS + ATTEMPT_ROUNDS * self._rank(owner):
            self._overdue_ping = rounds.ping + 1
        elif not is_queued and self._is_free(owner):
            yield self._begin(log.decided + 1, known)

    def _rank(self, owner: int) -> int:
        """Return how many unsuspected replicas come before this one, counted from the owner on."""
        before = ((owner + step) % self._n for step in range((self._me - owner) % self._n))
        return sum(replica not in self._rounds.suspects for replica in before)

    def _is_free(self, owner: int) -> bool:
        """True if the last attempt for that owner has had its time, or was this replica's and has succeeded."""
        if self._rounds.count >= self._held_until[owner]:
            return True
        own = self._own.get(owner)
        if own is None or own.ballot != self._log.promised[owner].ballot:
            return False
        return not any(map(self._log.is_open, self._log.run(own.first, own.count)))

    def _begin(self, first: int, upto: int) -> Prepare:
        owner = self._log.owner(first)
        ballot = (self._log.promised[owner].ballot // self._n + 1) * self._n + self._me
        self._own[owner] = Prepare(ballot=ballot, first=first, count=min(RUN_MAX, (upto - first) // self._n + 1))
        self._reports = {index: votes for index, votes in self._reports.items() if self._log.owner(index) != owner}
        self._reports.update((index, {}) for index in self._log.run(first, self._own[owner].count))
        self.count += 1
        return self._own[owner]

    def on_higher_ballot(self, owner: int, ballot: int) -> None:
        """Leave the owner to the replica with that ballot for a while. The ranks differ, so a duel ends."""
        attempts = 1 if ballot % self._n == self._me else 2 + self._rank(owner)
        self._held_until[owner] = self._rounds.count + ATTEMPT_ROUNDS * attempts

    def on_promise(self, peer: int, promise: Promise) -> Iterator[tuple[int, Payload]]:
        """Yield each index that has a majority of promises now, with the only payload that is safe there.

        Say that A has told a client of its batch at index 4, for which A and B have voted, and A is silent. C's
        majority includes B, so C proposes that batch again. A NOP would undo an acknowledged write.
        """
        own = self._own.get(self._log.owner(promise.first))
        if own is None or own.ballot != promise.ballot:
            return
        for index in self._log.run(promise.first, promise.count):
            if (reports := self._reports.get(index)) is not None:
                reports[peer] = None if promise.payload is None else Vote(promise.voted, promise.payload)
                if len(reports) > self._n // 2:
                    del self._reports[index]
                    newest = max(filter(None, reports.values()), key=lambda vote: vote.ballot, default=None)
                    yield index, NOP if newest is None else newest.payload
