"""Waiting commands, and the batches that they form."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress, groupby, pairwise
from typing import Final

from epaxos.accel import quick
from epaxos.command import Batch
from epaxos.engine.batching.hot_keys import Keys
from epaxos.engine.submission import Submit, Waiter
from epaxos.errors import Rejected, Unknown
from epaxos.packing import cut_run, select_run

ENTANGLED: Final = 1
READS: Final = 2
"""A batch of reads that are not logged. It may be `ENTANGLED` too."""
BARRIER: Final = 4
"""The kinds of batches. The usual one is 0."""


class CommandSlice:
    """Commands of one submitted run, waiting or in a batch."""

    __slots__ = (
        "waiter", "stream", "run", "numbers", "count", "singly", "submitted_us", "deadline_us", "order", "is_proposed",
        "growth",
    )  # fmt: skip

    def __init__(self, submit: Submit, submitted_us: int, order: int) -> None:
        self.waiter: Waiter | None = submit.waiter
        self.stream = submit.stream
        self.run = submit.run
        self.numbers: Sequence[int] = range(submit.count)
        """The positions of its commands in the submitted run, ascending."""
        self.count = submit.count
        self.singly = submit.singly
        self.submitted_us = submitted_us
        self.deadline_us = submit.deadline_us
        self.order = order
        """The number of its submission. Pieces of one run share it."""
        self.is_proposed = False
        self.growth = 0
        """The memory that it may need, if it is large."""

    def part(self, run: bytes, numbers: Sequence[int]) -> CommandSlice:
        """Return some of its commands as a piece of the same submission."""
        assert self.waiter is not None
        part = CommandSlice(
            Submit(self.waiter, self.stream, run, len(numbers), self.deadline_us), self.submitted_us, self.order
        )
        part.numbers, part.singly, part.growth = numbers, self.singly, self.growth * part.count // self.count
        return part

    def cut(self, first: int, count: int) -> CommandSlice:
        """Return commands first … first+count-1 of this piece."""
        return self.part(cut_run(self.run, first, count), self.numbers[first : first + count])

    def select(self, mask: bytes) -> CommandSlice:
        """Return the commands whose byte is 1."""
        return self.part(select_run(self.run, mask), list(compress(self.numbers, mask)))

    def split(self, kinds: bytes) -> Iterator[tuple[CommandSlice, int]]:
        """Yield consecutive parts of one kind each, with their kinds. `kinds` has a byte for each command."""
        first = 0
        for kind, commands in groupby(kinds):
            count = len(list(commands))
            yield self.cut(first, count), kind
            first += count

    @property
    def place(self) -> tuple[int, int]:
        """Its position among all submitted commands."""
        return self.order, self.numbers[0]

    def precedes(self, other: CommandSlice) -> bool:
        """True if it was submitted before `other`."""
        return self.order < other.order or (self.order == other.order and self.numbers[0] < other.numbers[0])

    def spans(self) -> tuple[Sequence[int], Sequence[int]]:
        """Return the arguments `first` of all calls of its waiter, and their `count`."""
        numbers = self.numbers
        if self.singly:
            return numbers, (1,) * self.count
        if type(numbers) is range:
            return (numbers.start,), (self.count,)
        begins = [at for at in range(self.count) if not at or numbers[at] - numbers[at - 1] > 1]
        return [numbers[at] for at in begins], [end - at for at, end in pairwise((*begins, self.count))]

    def fail(self, error: Rejected | Unknown) -> None:
        """Tell the waiter, once."""
        waiter, self.waiter = self.waiter, None
        if waiter is not None:
            for first, count in zip(*self.spans(), strict=True):
                waiter.fail(first, count, error)


def submission_times(pieces: Iterable[CommandSlice]) -> dict[int, int]:
    """Return the number of commands for each time of submission."""
    found: dict[int, int] = defaultdict(int)
    for piece in pieces:
        found[piece.submitted_us] += piece.count
    return found


@quick
@dataclass(slots=True, eq=False)
class ProposedBatch:
    """A batch of this replica that has not been answered."""

    batch: Batch
    pieces: list[CommandSlice]
    kind: int
    busy: Keys
    """The keys in whose windows the batch counts."""
    submitted: dict[int, int]
    """Time of submission -> number of its commands. Those of a turn or of a pool share theirs."""
    decided: bool = False
    is_scheduled: bool = False

    @property
    def read(self) -> bool:
        """True if it only reads, and is not logged."""
        return bool(self.kind & READS)
