"""The results that are too long for the session table. Each replica holds the newest in memory, for a retry.

Replies are lost in ordinary operation. In each deploy, a voter forwards its first writes, meets them in its log, and
drops its state and its links. And up to 256 calls of an object share one reply, so short results add up to a long one.

Replicas may hold different results. That changes only the reply to a copy of a command, and never its effect.
"""

from collections.abc import Callable
from typing import Final

from epaxos.engine.sessions.stamps import SessionId

BYTES_MAX: Final = 1 << 26
"""The most bytes of all results together. A forwarded reply has the same bound."""


class LongResults:
    """The long results of all sessions."""

    def __init__(self) -> None:
        self._results: dict[tuple[SessionId, int], bytes] = {}
        """(session, number) -> result, the oldest first."""

    def get(self, session: SessionId, number: int) -> bytes | None:
        """Return the result of a command, if it is still here."""
        return self._results.get((session, number))

    def put(self, session: SessionId, number: int, result: bytes) -> None:
        """Hold a result. The oldest give way to it."""
        if len(result) > BYTES_MAX:
            return
        self._results[session, number] = result
        excess_bytes = sum(map(len, self._results.values())) - BYTES_MAX
        while excess_bytes > 0:
            excess_bytes -= len(self._results.pop(next(iter(self._results))))

    def retain(self, is_needed: Callable[[SessionId, int], bool]) -> None:
        """Drop the results that are not needed."""
        self._results = {key: result for key, result in self._results.items() if is_needed(*key)}
