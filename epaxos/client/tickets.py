"""The order in which a client's tasks have issued their commands. Each command has a *ticket*, which retries keep.

Commands do not reach the connection in that order. A write may first wait for its session, or for room in it, and trio
resumes the tasks that wake together in any order. So an ordered connection sends commands by their tickets.
"""

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

NO_TICKET: Final = 0
"""The ticket of a command that no caller has issued, such as a probe. It goes before all unsent commands."""


class Tickets:
    """Hands out tickets, and knows the commands that have a ticket and have not reached the connection."""

    def __init__(self) -> None:
        self.on_ready: Callable[[], None] = lambda: None
        """Wakes the connection in use."""
        self._last = NO_TICKET
        self._reserved: OrderedDict[int, None] = OrderedDict()

    def take(self) -> int:
        """Return the next ticket."""
        self._last += 1
        return self._last

    def reserve(self) -> int:
        """Return the next ticket, and keep later commands back until `ready`."""
        ticket = self.take()
        self._reserved[ticket] = None
        return ticket

    def ready(self, ticket: int) -> None:
        """End a reservation, and let later commands go.

        Unless its command has failed, the caller must pass it to the connection before any other task runs.
        """
        del self._reserved[ticket]
        self.on_ready()

    @property
    def first_reserved(self) -> float:
        """The lowest reserved ticket, or infinity. Commands with this ticket or a higher one must wait."""
        return next(iter(self._reserved), math.inf)
