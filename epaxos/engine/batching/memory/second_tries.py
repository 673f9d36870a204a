"""Says when the next `RETRIED` batch may leave: the one batch of a voter whose scripts have their whole bound.

Endless scripts hold every replica for two whole calls in each such batch, however many it has. So the calls of a burst
should share one batch. It waits for the first tries that are in flight when its first command arrives: one *round*. If
that round has postponed several more commands, the burst goes on, and it waits for another round.
"""

from collections.abc import Iterable
from typing import Final

from epaxos.engine.batching.in_flight import InFlight
from epaxos.engine.batching.queue import Queue
from epaxos.engine.batching.slices import RETRIED
from epaxos.ids import BatchNumber

ROUNDS_MAX: Final = 4
"""The most rounds for which a batch waits. Without a bound, a steady flow of long scripts would never run."""
BURST_COMMANDS: Final = 3
"""A round that postpones so many commands is part of a burst. Fewer would cost no more in a batch of their own."""


class SecondTries:
    """The wait of the next `RETRIED` batch."""

    def __init__(self, queue: Queue, in_flight: InFlight) -> None:
        self._queue = queue
        self._in_flight = in_flight
        self._awaited: list[BatchNumber] = []
        """The first tries of this round."""
        self._rounds = 0
        self._waiting = 0
        """The commands that waited for the batch when this round began."""

    def reset(self) -> None:
        """Take note that the batch has left, or that no script is in flight for which it could wait."""
        self._awaited = []
        self._rounds = 0

    def must_wait(self, first_tries: Iterable[BatchNumber]) -> bool:
        """True while the batch waits for its predecessor, or for a round of these first tries in flight."""
        batches = self._in_flight.batches
        if self._rounds < ROUNDS_MAX and not any(name in batches for name in self._awaited):
            waiting = sum(each.count for each in self._queue.slices if each.retried)
            if self._rounds and waiting < self._waiting + BURST_COMMANDS:
                self._rounds = ROUNDS_MAX
            else:  # an unlogged read is not awaited: it may itself wait for a retried command
                self._awaited = [name for name in first_tries if not batches[name].read]
                self._rounds += 1
                self._waiting = waiting
        return any(self._in_flight.open[RETRIED:]) or any(name in batches for name in self._awaited)
