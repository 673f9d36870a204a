"""The history before a checkpoint, pieced together from the survivors of a recovery.

All replicas have the same entries between two checkpoints. So each such *stretch* may come from a different survivor,
and a damaged record costs its survivor only that stretch.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress

from epaxos.engine.apply.applied_log import LoggedBatch
from epaxos.engine.log.fetched import Loss
from epaxos.engine.log.log_history import History
from epaxos.errors import StorageError
from epaxos.ids import PeerId
from epaxos.node.backup.file import Progress
from epaxos.node.backup.survivor_engines import SurvivorEngine
from epaxos.node.backup.survivors import Survivor, blaming


class Histories:
    """Chooses a survivor for each stretch, from the checkpoint `last` back to a stretch that none can read.

    Of the survivors that have a stretch, the first one gives it.
    """

    def __init__(self, survivors: Sequence[Survivor], last: int, progress: Progress) -> None:
        held: list[tuple[str, History, list[int]]] = []
        for me, survivor in enumerate(survivors):
            # Start a new engine: the recovery's engine may have fetched a snapshot, which has replaced its log.
            history = SurvivorEngine(PeerId(me), survivors, progress).engine.applied.history
            held.append((survivor.name, history, [checkpoint for checkpoint, _ in history.sizes()]))
        self.first = last
        """The checkpoint after which no entry is missing."""
        self._chosen: list[tuple[str, History, int, int]] = []
        while found := next((each for each in _before(self.first, held) if _is_intact(*each[1:], self.first)), None):
            self._chosen.append((*found, self.first))
            self.first = found[2]
            progress(f"checking the history: checkpoint {self.first}")
        self.is_cut = any(_before(self.first, held))
        """True if damage, and not retention, is why the history begins at `first`."""
        losses = {history.loss for _, history, _ in held if history.first_checkpoint == self.first}
        self.is_short = self.first > 0 and Loss.RETENTION not in losses
        """True if the survivors lack the entries before `first`, although no limit has deleted them."""
        self.doubted = sorted({name for name, history, first, _ in self._chosen if first < history.doubted_before})
        """The chosen survivors whose results a diverged state may have computed."""

    def batches(self) -> Iterator[LoggedBatch]:
        """Yield the batches of the history, oldest first."""
        for name, history, first, end in reversed(self._chosen):
            with blaming(name):
                yield from _stretch(history, first, end)


def _before(end: int, held: Sequence[tuple[str, History, list[int]]]) -> Iterator[tuple[str, History, int]]:
    """Yield each survivor that has a stretch that ends at checkpoint `end`, with its start, which may differ."""
    for name, history, kept in held:
        if 0 < (at := bisect_left(kept, end)) < len(kept):
            yield name, history, kept[at - 1]


def _stretch(history: History, first: int, end: int) -> Iterator[LoggedBatch]:
    after, last = history.cursor_of(first), history.cursor_of(end)
    assert after is not None and last is not None
    return filter(None, history.batches(after, last))


def _is_intact(history: History, first: int, end: int) -> bool:
    with suppress(StorageError):
        for _ in _stretch(history, first, end):
            pass
        return True
    return False
