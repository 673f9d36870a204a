"""Finds out how a peer's pages continue this replica's log, and so describes the gap that they fill (`gaps.py`)."""

from collections.abc import Iterator

from epaxos.engine.log.gaps import Gap
from epaxos.engine.log.log_history import History
from epaxos.ids import BatchNumber


class Filling:
    """Reads this replica's log after the joint, and the fetched pages. Neither may change meanwhile."""

    def __init__(self, history: History, gap: Gap, last_entry: int) -> None:
        """`gap` has only its place and its marks so far. `last_entry` is that of this replica's own log."""
        self._history = history
        self.gap = gap
        """It is complete once `steps` is exhausted."""
        self.last_entry = last_entry
        """The cursor of the last entry so far, in the gap or before it."""
        self.steps = self._steps()
        """Yields after each page, as `Merge.steps` does, but has no parts to store. Raises as `History.read`."""

    def _steps(self) -> Iterator[list[tuple[int, bytes]]]:
        history = self._history
        start = history.cursor_of(self.gap.joint)
        assert start is not None, "the joint has executed"
        executed: set[BatchNumber] = set()
        for own in history.batches(start, history.last_cursor):
            if own is None:
                yield []
            else:
                executed.add(own.batch.name)
        yield from self._compare(executed)

    def _compare(self, executed: set[BatchNumber]) -> Iterator[list[tuple[int, bytes]]]:
        """Find the fetched batches that have `executed` here, and the last entry among the others."""
        gap = self.gap
        pages = self._history.pages_of(gap)
        had: list[int] = []
        early_entry = self.last_entry
        after = pages.start
        while after < gap.end:
            for logged in pages.read(after):
                if logged.checkpoint > gap.joint or logged.batch.name not in executed:
                    self.last_entry = logged.last_entry or self.last_entry
                elif had and had[-1] == logged.cursor:
                    had[-1] = logged.end
                else:
                    had += logged.cursor, logged.end
                if logged.checkpoint < gap.marks[1].checkpoint:
                    early_entry = self.last_entry
                after = logged.end
            yield []
        self.gap = gap._replace(had=had, last_entry=early_entry)
