"""The form in which a replica sends entries of its log to `connect`, as the reply to `LOG READ` (`consumer_port.py`).

A page is a CBOR map. It has the entries as columns, by the names of their fields, since a map for each entry would cost
more than reading it from the disk. A column of equal values has only one item.
"""

from collections import deque
from itertools import repeat
from operator import attrgetter
from typing import Any, Final, NamedTuple

import cbor2

from epaxos.engine.apply.applied_log import LogEntry
from epaxos.errors import LogTruncated
from epaxos.runtime import cbor

_ATTRIBUTES: Final = ("id", "checkpoint", "offset", "refused", "machine_version", "reply", "_lacks_result", "_origin")
"""The attributes of a `LogEntry` that are not fields of its tuple."""
_TUPLES: Final = ("keys", "_origin")


class RemotePage(NamedTuple):
    """Entries, and the position after them."""

    entries: list[LogEntry]
    after: str
    is_last: bool
    """True if a reader without `follow` has reached its end."""

    def encode(self) -> bytes:
        """Return the bytes that `decode` reads."""
        columns = {}
        for name in (*LogEntry._fields, *_ATTRIBUTES) if self.entries else ():
            column = [*map(attrgetter(name), self.entries)]
            columns[name] = column[:1] if column.count(column[0]) == len(column) else column
        return cbor.dumps({"columns": columns, "after": self.after, "is_last": self.is_last})

    @classmethod
    def decode(cls, data: bytes) -> RemotePage:
        """Return the page that `encode` has written."""
        page = cbor2.loads(data)
        return cls(_entries(page["columns"]) if page["columns"] else [], page["after"], page["is_last"])


def _entries(columns: dict[str, list[Any]]) -> list[LogEntry]:
    def whole(name: str) -> list[Any]:
        column = [*map(tuple, columns[name])] if name in _TUPLES else columns[name]
        return column * len(columns["cursor"]) if len(column) == 1 else column

    entries = [*map(tuple.__new__, repeat(LogEntry), zip(*map(whole, LogEntry._fields), strict=True))]
    for name in _ATTRIBUTES:
        if columns[name] != [getattr(LogEntry, name, None)]:  # else the default of the class is right
            deque(map(setattr, entries, repeat(name), whole(name)), maxlen=0)
    return entries


REFUSED: Final = "REFUSED"
"""The code of the error reply that stands for Refused, as when the state cannot be saved."""
TRUNCATED: Final = "TRUNCATED"
"""The code of the error reply that stands for LogTruncated. Its fields follow in CBOR, as hexadecimal digits."""


def encode_truncated(error: LogTruncated) -> str:
    """Return the text after `TRUNCATED`."""
    return cbor.dumps([error.after, error.first, error.cause, error.only_repeats]).hex()


def decode_truncated(text: str) -> LogTruncated:
    """Return the error that `encode_truncated` has written."""
    after, first, cause, only_repeats = cbor2.loads(bytes.fromhex(text))
    error = LogTruncated(after, first, cause)
    error.only_repeats = only_repeats
    return error
