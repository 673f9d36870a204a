"""The time of each key: that of the last command which needed a time and wrote the key. It goes with the key.

A batch carries the time of its proposal, and may execute after batches with later times. So a timed command runs no
earlier than the times of its keys (`Store.advance`). This is the pure-Python fallback of `Times` in `ext/times.pxi`.
"""

from epaxos.kv.keyspace.table import PyTable


class KeyTime(int):
    """The time of a key. Its type tells it from an expiry time in a saved state."""

    __slots__ = ()


class Times(PyTable[int]):
    """key -> its time in milliseconds since 1970, which is never 0."""

    __slots__ = ("latest_ms",)

    def __init__(self) -> None:
        super().__init__()
        self.latest_ms = 0
        """No key has a later time. Replicas may differ in this bound, so no result depends on it."""

    def __setitem__(self, key: bytes, time_ms: int) -> None:
        self.latest_ms = max(self.latest_ms, time_ms)
        super().__setitem__(key, KeyTime(time_ms))

    def clear(self) -> None:
        """See `dict.clear`."""
        self.latest_ms = 0
        super().clear()
