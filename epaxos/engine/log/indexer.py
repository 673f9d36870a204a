"""Builds the stored index by key (`stored_index.py`) in the background, at a replica that retains a long log.

The indexer reads the history as a consumer does. So one path indexes new entries, those of a fetch or a restore, and
those that an earlier release has written. No command waits for it. Where it has not been yet, readers read the log.
"""

from typing import Final

from epaxos.engine.alarms import Sleeper
from epaxos.engine.apply.applied_log import SCC_BITS
from epaxos.engine.log.log_history import History
from epaxos.engine.output import Output
from epaxos.engine.space import Space
from epaxos.engine.submission import Limits
from epaxos.errors import LogTruncated, StorageError
from epaxos.protocols.interface import NEVER

PAUSE_US: Final = 1_000
"""The shortest pause before a step. The replies of the turn that has executed the entries leave first."""
AGAIN_US: Final = 5_000_000
"""The pause after a read has failed, or while the disk is full."""
BATCH_US: Final = 30
BYTES_PER_US: Final = 200
"""With `BATCH_US`, an estimate of the time that a step takes. Batches of tiny commands take that long."""
BUSY_PAUSES: Final = 9
"""While commands execute, a pause is this many times as long as the step before it. Otherwise it is as long."""


class Indexer(Sleeper):
    """Decides when the index takes its next step."""

    def __init__(self, out: Output, history: History, space: Space, limits: Limits, *, has_history: bool) -> None:
        self._out = out
        self._history = history
        self._index = history.stored_index
        self._space = space
        self._step_sccs = limits.internal.index_step_sccs
        # An index that exists goes on, since its records must be deleted with the log.
        self._is_wanted = bool(self._index.end) or (has_history and limits.log_bytes > limits.internal.unindexed_bytes)
        self.due_cursor = NEVER << SCC_BITS
        """`Engine` calls `follow` once the log is durable up to this cursor."""
        self._rested_us = 0
        self._first_cursor = 0
        """The start of the log at the last step."""
        self._last_cursor = 0
        """The end of the log at the last read."""

    def follow(self) -> None:
        """Ask for a step, since the replica has started or its log has grown."""
        if self._is_wanted and self.wake_us == NEVER:
            self.due_cursor = NEVER << SCC_BITS
            self.wake_us = max(self._rested_us, self._out.now.mono_us + PAUSE_US)

    def follow_compaction(self) -> None:
        """Ask for a step if the start of the log has moved since the last."""
        if self._is_wanted and self._first_cursor != self._history.first_cursor:
            self.follow()

    def step(self, now_us: int) -> None:
        """Delete some records of the deleted log, or else index a few batches. Call it at `wake_us`."""
        history = self._history
        index = self._index
        self.wake_us = now_us + PAUSE_US
        self._first_cursor = history.first_cursor
        if index.end < history.first_cursor:
            self._out.save(index.drop_newest(history.first_cursor))
        elif deletions := index.erase(history.first_cursor):
            self._out.save(deletions)
        else:
            if self._is_behind:
                self.wake_us = self._rested_us = now_us + max(PAUSE_US, self._read())
            if not self._is_behind:
                self.wake_us = NEVER
                self.due_cursor = self._last_scc << SCC_BITS

    @property
    def _is_behind(self) -> bool:
        """True if the log has enough for another step."""
        return self._history.durable_cursor >> SCC_BITS >= self._last_scc or self._history.is_fetched(self._index.end)

    @property
    def _last_scc(self) -> int:
        """The last SCC of the next step."""
        return (self._index.end >> SCC_BITS) + self._step_sccs

    def _read(self) -> int:
        """Index the next batches, and return the pause after that, in microseconds."""
        history = self._history
        if self._space.is_full:
            return AGAIN_US
        try:
            batches, end = history.read_intact(self._index.end, self._last_scc)
        except LogTruncated as error:  # a damaged record, which each reader must meet by itself
            self._out.save(self._index.begin_at(error.first))
            return 0
        except StorageError:  # `Repair` has heard of a damaged record, and will let the reader pass it
            return AGAIN_US
        if end == self._index.end:
            return AGAIN_US
        self._out.save(self._index.add(batches, end))
        history.index.forget(end)
        is_busy = self._last_cursor != history.last_cursor
        self._last_cursor = history.last_cursor
        took_us = sum(BATCH_US + len(each.batch.data) // BYTES_PER_US for each in batches)
        return took_us * (BUSY_PAUSES if is_busy else 1)
