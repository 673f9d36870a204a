"""Flow control for bulk transfers between replicas: snapshots, and the decisions that a replica missed.

`engine/snapshot/fetch.py` and `protocols/epaxos/catchup.py` size their windows with it.
"""

from collections import deque


class Arrivals:
    """Counts recent answers.

    A requester keeps as many requests in flight as were answered in a period of about two round trips, plus a few.
    That window grows exponentially until the link is full. From then on one period of data is in flight, at any
    bandwidth, so other messages on the link wait for less than a period.
    """

    def __init__(self) -> None:
        self._times_us = deque[int]()

    def add(self, now_us: int) -> None:
        """Count an answer."""
        self._times_us.append(now_us)

    def since(self, from_us: int) -> int:
        """Return the number of answers since that time, and forget earlier ones."""
        while self._times_us and self._times_us[0] < from_us:
            self._times_us.popleft()
        return len(self._times_us)
