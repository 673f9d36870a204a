"""The sizes of logged replies, which count wherever those of commands do: in a batch, and in front of the disk.

A command of ten bytes may have a reply of a megabyte. Say that a replica pulls 5,000 such commands. If it ran them in
one turn, their applied records would overrun the disk's queue, and do so again at each start.
"""

from collections import deque

from epaxos.engine.sessions.stamps import RESULT_BYTES
from epaxos.internal_limits import InternalLimits


class ReplySizes:
    """Tells admission where to cut a batch, and execution when to wait for the disk."""

    def __init__(self, limits: InternalLimits) -> None:
        self._limits = limits
        self._expected_bytes = RESULT_BYTES
        """The size that is expected of a reply. This guess only decides how large batches are."""
        self._unsynced: deque[tuple[int, int]] = deque()
        """For each batch whose replies are not durable yet: the number of its SCC, and their size."""
        self._unsynced_bytes = 0
        self.await_disk = False
        """True while so many replies are not durable that no further SCC may execute."""

    def on_logged(self, scc: int, count: int, size_bytes: int) -> None:
        """Count the replies to the `count` writes of a batch.

        The expected size rises at once, and falls by halves. So a few small replies between large ones do not make
        room for a huge batch.
        """
        self._expected_bytes = max(size_bytes // count, self._expected_bytes // 2, 1)
        self._unsynced.append((scc, size_bytes))
        self._unsynced_bytes += size_bytes
        self.await_disk = self._unsynced_bytes >= self._limits.unsynced_reply_bytes

    def on_durable(self, scc: int) -> None:
        """Note that the applied records are durable up to this SCC."""
        while self._unsynced and self._unsynced[0][0] <= scc:
            self._unsynced_bytes -= self._unsynced.popleft()[1]
        self.await_disk = self._unsynced_bytes >= self._limits.unsynced_reply_bytes

    def batch_commands(self) -> int:
        """Return how many writes a new batch may have."""
        return max(1, self._limits.batch_reply_bytes // self._expected_bytes)
