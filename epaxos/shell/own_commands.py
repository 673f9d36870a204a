"""Tells whether the commands of this replica's own clients complete, for `readiness.py`.

That commands execute here does not show it. If the links of CA drop large packets, one large write holds up all that CA
sends, while the small writes of VA still arrive and execute. Nor does a read show that writes complete: it needs no
disk.

A load balancer sends no clients to a replica that is not ready, so none could show that the fault has ended. A stalled
replica with nothing to do therefore opens a session, which it never uses. The opening is logged as a write is,
conflicts with no command of a client, and suits every state machine. The session expires by itself.
"""

from __future__ import annotations

from collections.abc import Callable

from epaxos.engine.core import Engine
from epaxos.engine.submission import Submit
from epaxos.engine.turn import Turn
from epaxos.errors import TRANSIENT, Rejected, Unknown
from epaxos.runtime.clock import now_us
from epaxos.sessions.stamps import pack_open


class OwnCommands:
    """Counts the samples in which this replica's commands have waited in vain. It is the `Waiter` of its openings."""

    def __init__(self, engine: Engine, secret: bytes, submit: Callable[[Submit], None], timeout_s: float) -> None:
        self.undecided_s = 0
        """The samples in which writes waited, since the last one was decided in time."""
        self.unanswered_s = 0
        """The samples in which commands waited, since the last one got its reply in time."""
        self._engine = engine
        self._secret = secret
        self._submit = submit
        self._timeout_s = timeout_s

    @property
    def stall_s(self) -> int:
        """For how long this replica's commands have not completed, or 0 if that is less than the timeout."""
        seconds = max(self.undecided_s, self.unanswered_s)
        return seconds if seconds > self._timeout_s else 0

    def observe(self, turn: Turn) -> None:
        """Reset the counts if a command has completed in time. On a slow link all do so after their clients left."""
        if self.undecided_s and any(us <= self._timeout_s * 1e6 for us, _ in turn.commits):
            self.undecided_s = 0
        if self.unanswered_s and any(us <= self._timeout_s * 1e6 for us, _ in turn.executions):
            self.unanswered_s = 0

    def sample(self) -> None:
        """Count one second, and open a session if nothing else can end a stall."""
        outstanding = self._engine.outstanding()
        self.undecided_s = self._count(self.undecided_s, outstanding.undecided > 0)
        self.unanswered_s = self._count(self.unanswered_s, outstanding.unanswered > 0)
        needs_write = self.undecided_s > self._timeout_s and not outstanding.undecided and not outstanding.queued
        if needs_write or (self.stall_s and not any(outstanding)):  # reads cannot end a stall of writes
            opening = pack_open(self._secret, self._engine.new_session().as_private())
            self._submit(Submit(self, 0, opening, 1, now_us() + round(self._timeout_s * 1_000_000)))

    def _count(self, seconds: int, waits: bool) -> int:
        """Return the next count. The pause between two failed commands takes off only its own length."""
        return seconds + 1 if waits or seconds >= self._timeout_s else max(0, seconds - 1)

    def reply(self, first: int, count: int, data: bytes) -> None:
        """See `submission.Waiter`. `observe` resets the counts, as for any command."""

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """See `submission.Waiter`. A replica that refuses at once, as a learner or a busy one does, lets none wait."""
        if isinstance(error, Rejected) and error.reason not in TRANSIENT - {"busy"}:
            self.undecided_s = self.unanswered_s = 0
