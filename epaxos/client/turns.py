"""The order in which a client's tasks have issued their commands. Each command has a *turn*, which its retries keep.

Commands do not reach the connection in that order. A write may first wait for its session, or for room in it, and trio
resumes the tasks that wake together in any order. So an ordered connection sends commands by their turns.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

OUT_OF_TURN: Final = 0
"""The turn of a command that the client sends for its own sake. It waits for no other command."""


class Turns:
    """Hands out turns, and knows the commands that have a turn and have not reached the connection."""

    def __init__(self) -> None:
        self.on_ready: Callable[[], None] = lambda: None
        """Wakes the connection in use."""
        self._last = OUT_OF_TURN
        self._reserved: OrderedDict[int, None] = OrderedDict()

    def take(self) -> int:
        """Return the next turn."""
        self._last += 1
        return self._last

    def reserve(self) -> int:
        """Return the next turn, and keep later commands back until `ready`."""
        self._reserved[turn := self.take()] = None
        return turn

    def ready(self, turn: int) -> None:
        """End a reservation. Its command has failed, or goes to the connection before another task runs."""
        del self._reserved[turn]
        self.on_ready()

    @property
    def first_reserved(self) -> float:
        """The turn from which commands must wait."""
        return next(iter(self._reserved), math.inf)
