"""The processors of a simulated run. Without a `Cost`, computing takes no time.

With one, a turn occupies a processor, and a replica waits until one is free. Inputs gather meanwhile, as they do in the
node. So more batches make decisions slower, which is the loop that the gap closes.
"""

from typing import NamedTuple

from epaxos.ids import ReplicaId


class Cost(NamedTuple):
    """The CPU time of the replicas, and the processors that all of them share."""

    turn_us: int
    message_us: int
    """For each message that a turn takes, and each copy that it sends."""
    processors: int


class Processors:
    """Says when a replica can take its next turn."""

    def __init__(self, cost: Cost) -> None:
        self._cost = cost
        self._free_us = [0] * cost.processors
        """For each processor, the end of its last turn."""
        self._ends_us: dict[ReplicaId, int] = {}
        """For each replica, the end of its last turn."""

    def free_us(self, replica: ReplicaId) -> int:
        """Return the time before which the replica cannot begin a turn."""
        return max(min(self._free_us), self._ends_us.get(replica, 0))

    def occupy(self, replica: ReplicaId, now_us: int, messages: int) -> None:
        """Give a free processor to a turn that begins now."""
        self._ends_us[replica] = ends_us = now_us + self._cost.turn_us + messages * self._cost.message_us
        self._free_us[self._free_us.index(min(self._free_us))] = ends_us
