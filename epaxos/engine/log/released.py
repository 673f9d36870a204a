"""The numeric positions that programs of earlier releases pass to `Replica.log`. A new program passes a text.

A number is a cursor, an offset or a checkpoint. It does not say which log it is from, so the reader has to guess that.
"""

from __future__ import annotations

from epaxos.engine.apply.applied_log import SCC_BITS, LogEntry, end_of
from epaxos.engine.apply.log_position import OFFSET_BITS, Origin
from epaxos.engine.apply.provisional import is_provisional
from epaxos.engine.log.cursors import CursorReader
from epaxos.engine.log.history import History
from epaxos.engine.log.offsets import EARLIER_LOG, KeyReader, no_such_offset
from epaxos.errors import LogTruncated


class NumberReader:
    """Finds the entries after a number. It has the methods of `TextReader`, but its positions are numbers."""

    def __init__(self, after: int, key: bytes | None, checkpoint: int | None, of: str | None, log_id: str) -> None:
        """Takes the arguments of `Replica.log`, and that replica's `log_id`. Raises ValueError."""
        if not isinstance(after, int) or not 0 <= after < 1 << 95:
            raise ValueError(f"a cursor is that of an entry, or 0 for all of them, not {after!r}. A position is a str")
        if key is not None and (of is not None or after == end_of(after >> SCC_BITS) or is_provisional(after)):
            hint = "" if of is None else ", and needs no `of`"
            raise ValueError(f"with a key, `after` is an `entry.offset` and no cursor{hint}")
        if checkpoint is not None and (after or not isinstance(checkpoint, int) or checkpoint < 0):
            raise ValueError("give either a cursor or the number of a checkpoint, which is 0 or more")
        self._after = after
        self._key = key
        self._checkpoint = checkpoint or 0
        self._names_other_disk = after > 0 and of not in (None, log_id)
        self._reader: CursorReader | KeyReader
        if key is None:
            self._reader = CursorReader(after, self._checkpoint)
        else:
            self._reader = KeyReader(key, after or self._checkpoint << OFFSET_BITS)

    @property
    def position(self) -> int | None:
        """The cursor or offset after which reading continues. None until the starting checkpoint is durable here."""
        return self._reader.position

    @property
    def cursor(self) -> int | None:
        """The cursor up to which the log is read, or None until the starting position has executed here."""
        return self._reader.cursor

    @property
    def is_in_log(self) -> bool:
        """True once the log is known to reach the starting position."""
        return self._reader.is_in_log

    def take(self, history: History, origin: Origin) -> list[LogEntry] | None:
        """Return the entries in the next page, or None at the end of the log. Raises LogTruncated, with numbers."""
        return self._reader.take(history, origin)

    def is_of_other_disk(self, history: History, *, has_joined: bool) -> bool:
        """True if the starting cursor can be refused without asking a quorum.

        Say that this disk has joined a running cluster, and its log has not reached the cursor. The cursor then came
        from the disk that this one has replaced.
        """
        return self._names_other_disk or (has_joined and self._key is None and self._after > history.last_cursor)

    def shown(self, given_cursor: int) -> int | None:
        """Return `position` for the program, which may wait until that equals the `Replica.cursor` it was given."""
        is_there = given_cursor and self._key is None and self.position == end_of(given_cursor >> SCC_BITS)
        return given_cursor if is_there else self.position

    def refusal(self, history: History) -> Exception:
        """Return the error for a starting position that is not of this log."""
        if self._checkpoint:
            return ValueError(f"this cluster has not reached checkpoint {self._checkpoint}. {EARLIER_LOG}")
        if self._key is not None:
            return no_such_offset(self._after)
        return LogTruncated(self._after, history.first_cursor, is_foreign=True)
