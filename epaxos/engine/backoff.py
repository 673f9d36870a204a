"""The pause between checkpoints that are meant to free disk space or memory."""

from __future__ import annotations

from typing import Final

from epaxos.protocols.interface import NEVER

PAUSE_US_MIN: Final = 10_000_000
PAUSE_US_MAX: Final = 600_000_000
"""The longest pause, and so the longest wait for the snapshot that follows an operator's deletes."""


class Backoff:
    """A pause that doubles while checkpoints do not help.

    Every replica writes its whole state at each checkpoint, and another program may keep one disk full for days.
    """

    def __init__(self, least_us: int = PAUSE_US_MIN) -> None:
        self._least_us = least_us
        self._asked_us = -NEVER
        self._pause_us = 0

    def take(self, now_us: int) -> bool:
        """Return True if the pause is over, and then begin the next pause."""
        if now_us < self._asked_us + max(self._pause_us, self._least_us):
            return False
        self._asked_us = now_us
        self._pause_us = min(max(2 * self._pause_us, self._least_us), PAUSE_US_MAX)
        return True

    def reset(self) -> None:
        """Return to the shortest pause, since the last checkpoint has freed space or the next one is likely to."""
        self._pause_us = 0
