"""The records of one survivor, in which a damaged value is replaced by the copy of another survivor.

A copy counts only if it has the checksum that is stored beside the damaged value, so it is the value that was written.
A vote that differs between two replicas is therefore never taken from the wrong replica.
"""

import contextlib
from collections.abc import Iterator, Mapping

from epaxos.storage.damage import CorruptKey, SpoiledRecord
from epaxos.storage.records import CHECKSUM_BYTES, unframe
from epaxos.storage.wal_store import StoredRecords


class CombinedRecords:
    """A `LogView` of `own`. `others` has the records of the other survivors, by the names of their replicas."""

    def __init__(self, own: StoredRecords, others: Mapping[str, StoredRecords]) -> None:
        self._own = own
        self._others = others
        self.substituted: dict[bytes, str] = {}
        """For the key of each damaged record that was read: the replica whose copy was taken."""

    def get(self, key: bytes) -> bytes | None:
        try:
            return self._own.get(key)
        except CorruptKey:
            raise
        except SpoiledRecord:
            return dict(self.scan(key, key + b"\0"))[key]

    def scan(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        return ((key, self._value(key, framed)) for key, framed in self._own.framed(first, last))

    def _value(self, key: bytes, framed: bytes) -> bytes:
        try:
            return unframe(key, framed)
        except SpoiledRecord:
            for name, other in self._others.items():
                for _, theirs in other.framed(key, key + b"\0"):
                    with contextlib.suppress(SpoiledRecord):
                        value = unframe(key, framed[:CHECKSUM_BYTES] + theirs[CHECKSUM_BYTES:])
                        self.substituted[key] = name
                        return value
            raise
