"""The expiry times of keys, with a calendar of what has expired and no command has touched since.

The calendar is not part of the replicated state. It tells a replica which keys to propose for removal. This is the
pure-Python fallback of `Expires` in `ext/times.pxi`.
"""

from bisect import bisect_left, insort
from collections.abc import Container, Iterator
from itertools import islice
from typing import Final

from epaxos.kv.keyspace.table import PyTable

GRACE_MS: Final = 2_000
"""How long a replica leaves the keys of a second to the one whose turn comes before its own."""


class Expires(PyTable[int]):
    """key -> its expiry time in milliseconds since 1970."""

    __slots__ = ("_keys_of", "_seconds")

    def __init__(self) -> None:
        super().__init__()
        self._keys_of: dict[int, dict[bytes, None]] = {}
        """second since 1970 -> the keys that expire in it."""
        self._seconds: list[int] = []
        """The seconds in `_keys_of`, in order."""

    def __setitem__(self, key: bytes, expires_at_ms: int) -> None:
        second, before_ms = expires_at_ms // 1000, self.get(key)
        if before_ms is None or before_ms // 1000 != second:
            self._leave(key)
            keys = self._keys_of.get(second)
            if keys is None:
                keys = self._keys_of[second] = {}
                insort(self._seconds, second)
            keys[key] = None
        super().__setitem__(key, expires_at_ms)

    def pop(self, key: bytes, default: int | None = None) -> int | None:  # type: ignore[override]  # as in `PyTable`
        """See `dict.pop`."""
        expires_at_ms = self.get(key)
        if expires_at_ms is None:
            return default
        del self[key]
        return expires_at_ms

    def __delitem__(self, key: bytes) -> None:
        self._leave(key)
        super().__delitem__(key)

    def clear(self) -> None:
        """See `dict.clear`."""
        self._keys_of.clear()
        self._seconds.clear()
        super().clear()

    def _leave(self, key: bytes) -> None:
        expires_at_ms = self.get(key)
        if expires_at_ms is None:
            return
        second = expires_at_ms // 1000
        keys = self._keys_of[second]
        del keys[key]
        if not keys:
            del self._keys_of[second]
            del self._seconds[bisect_left(self._seconds, second)]

    def due(self, now_ms: int, me: int, n: int, most: int, without: Container[bytes] = ()) -> list[bytes]:
        """Return at most `most` expired keys that replica `me` of `n` should remove by now, and none of `without`.

        The keys of each second have a first replica to remove them. The others follow one by one if it does not.
        """
        return list(islice((key for key in self._due(now_ms, me, n) if key not in without), most))

    def _due(self, now_ms: int, me: int, n: int) -> Iterator[bytes]:
        for second in self._seconds:
            expired_ms = now_ms - (second + 1) * 1000
            if expired_ms < 0:
                return
            if expired_ms >= (me - second) % n * GRACE_MS:
                yield from self._keys_of[second]
