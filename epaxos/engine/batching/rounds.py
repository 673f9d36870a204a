"""Rounds: the rule by which `Admission` closes batches under load when all voters are near.

Between far replicas the round trip dominates, so many small batches are in flight. Between near replicas under load the
fixed cost of a batch dominates. There, batches go in rounds: the next round begins when the last one is decided and its
clients have returned. A decision does not wait for execution, so a blocked key does not stop the rounds.
"""

from __future__ import annotations

from typing import Final

from epaxos.engine.batching.slices import CONTENDED, READS, ProposedBatch
from epaxos.engine.submission import Limits

CROWD_BYTES: Final = 1 << 18
"""Commands of this total size go in rounds, even if they are fewer than `round_commands`."""
ROUND_MAX_US: Final = 50_000
"""The longest wait for the decision of a round."""


class Rounds:
    """Tracks the last round and the round-trip times to the voters, and says when the next round begins."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._crowd = limits.internal.round_commands
        self._rtts_us: dict[int, int] = {}
        """The shortest round trip of each link. Longer ones have waited in a queue."""
        self._is_near = False
        """True if there are measured links, and all have round trips below `limits.near_us`."""
        self._undecided: list[ProposedBatch] = []
        """The batches whose decision ends the last round. It is empty once `look` has seen them all decided."""
        self._commands = self._bytes = 0
        """The number of commands in the last round, and the size of its batches."""
        self._expected = 0
        """The number of commands that will wait once the round's clients have returned, or 0 before its decision."""
        self._began_us = self._until_us = 0
        """The time at which the last round began, and the time until which the next one waits at most."""

    def measured(self, peer: int, rtt_us: int | None) -> None:
        """Record a round-trip time to a voter, or None if its link is down."""
        if rtt_us is None:
            self._rtts_us.pop(peer, None)
        else:
            self._rtts_us[peer] = min(rtt_us, self._rtts_us.get(peer, rtt_us))
        self._is_near = bool(self._rtts_us) and max(self._rtts_us.values()) < self._limits.near_us

    def applies(self, waiting: int, size_bytes: int) -> bool:
        """True if this many waiting commands go in a round."""
        return self._is_near and (waiting + self._commands >= self._crowd or size_bytes + self._bytes >= CROWD_BYTES)

    def awaited_commands(self, waiting: int) -> int:
        """Return how many more commands would begin the next round at once."""
        return min(self._limits.batch_commands, self._expected or self._limits.batch_commands) - waiting

    def due_us(self, waiting: int, size_bytes: int) -> int:
        """Return when the next round begins, unless a decision or more commands arrive."""
        return self._until_us if self.awaited_commands(waiting) > 0 and size_bytes < self._limits.batch_bytes else 0

    def begin(self, now_us: int, batches: list[ProposedBatch]) -> None:
        """Begin a round with the batches that have just closed, if the voters are near."""
        if self._is_near:
            self._began_us = now_us
            self._undecided = [each for each in batches if each.kind != READS | CONTENDED]
            self._commands = sum([sum(each.submitted.values()) for each in batches])
            self._bytes = sum([len(each.batch.data) for each in batches])
            self._expected, self._until_us = 0, now_us + ROUND_MAX_US if self._undecided else 0

    def look(self, now_us: int, waiting: int) -> None:
        """Notice the decision of the round. Its clients get half of its duration to return.

        Without that wait they stay in two groups, each with half a batch.
        """
        if self._undecided and all(each.decided for each in self._undecided):
            self._undecided = []
            self._expected, self._until_us = (
                waiting + self._commands,
                now_us + min(now_us - self._began_us, ROUND_MAX_US) // 2,
            )
