"""What the clients of a batch hear once it has executed."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from epaxos.command import HEADER, Batch
from epaxos.engine.applier import Applier
from epaxos.engine.batching.pieces import Outstanding, Piece
from epaxos.engine.batching.queue import Queue
from epaxos.engine.submission import NO_CLIENT
from epaxos.errors import MachineError, Unknown
from epaxos.packing import cut_run, writing_run


class Answers:
    """Has batches of this replica applied or read, and answers their clients.

    A read may find a key that has just ended, and then gets no reply: it is queued again as a write.
    """

    def __init__(self, queue: Queue, applier: Applier) -> None:
        self._queue = queue
        self._applier = applier

    def apply(self, outstanding: Outstanding, batch: Batch) -> None:
        """Apply a batch. Raises MachineError if the state machine does; the clients are told first."""
        if batch.engine_entries:
            self._answer_each(outstanding.pieces, batch)
        else:
            self._answer(outstanding.pieces, batch, self._applier.apply)

    def read(self, outstanding: Outstanding) -> None:
        """Answer a batch of reads from the state as it is. Raises as `apply`."""
        self._answer(outstanding.pieces, outstanding.batch, self._applier.read)

    def _answer(self, pieces: list[Piece], batch: Batch, run: Callable[[Batch, list[int]], list[bytes]]) -> None:
        spans = list(map(Piece.spans, pieces))
        counts: list[int] = []
        for _, of_piece in spans:
            counts += of_piece
        try:
            replies = run(batch, counts)
        except MachineError:
            _tell_unknown(pieces)
            raise
        assert len(replies) == len(counts), "the machine gives one reply for each span"
        if self._applier.unanswered:
            self._answer_partly(pieces, batch, replies)
            return
        each = iter(replies)
        for at, piece in enumerate(pieces):
            reply = (NO_CLIENT if piece.waiter is None else piece.waiter).reply
            for first, count in zip(*spans[at]):  # noqa: B905  # a keyword would cost more than a reply
                reply(first, count, next(each))
            piece.waiter = None

    def _answer_partly(self, pieces: list[Piece], batch: Batch, replies: list[bytes]) -> None:
        """Answer the commands that have a reply, and queue the others again."""
        spans = [(piece, *span) for piece in pieces for span in zip(*piece.spans(), strict=True)]
        unanswered = {(each.span, each.at): each.offset for each in self._applier.unanswered}
        number = 0
        for span, ((piece, base, count), data) in enumerate(zip(spans, replies, strict=True)):
            first, start = 0, 0
            for at in range(count + 1):
                offset = len(data) if at == count else unanswered.get((span, at))
                if offset is None:
                    continue
                if piece.waiter is not None and at > first:
                    piece.waiter.reply(base + first, at - first, data[start:offset])
                if at < count:
                    self._ask_again(piece, base + at, batch, number + at)
                first, start = at + 1, offset
            number += count
        for piece in pieces:
            piece.waiter = None

    def _answer_each(self, pieces: list[Piece], batch: Batch) -> None:
        """Answer the commands one by one: the session table may have refused some."""
        try:
            outcomes = enumerate(self._applier.apply_judged(batch))
        except MachineError:
            _tell_unknown(pieces)
            raise
        for piece in pieces:
            for at, (number, outcome) in zip(piece.numbers, outcomes, strict=False):
                if piece.waiter is None:
                    continue
                if outcome is None:
                    self._ask_again(piece, at, batch, number)
                elif isinstance(outcome, bytes):
                    piece.waiter.reply(at, 1, outcome)
                else:
                    piece.waiter.fail(at, 1, outcome)
            piece.waiter = None

    def _ask_again(self, piece: Piece, at: int, batch: Batch, number: int) -> None:
        """Queue command `at` of a submission as a write. It is command `number` of its batch."""
        self._queue.again(piece, at, writing_run(cut_run(batch.data, number, 1, HEADER.size)))


def _tell_unknown(pieces: Sequence[Piece]) -> None:
    """Tell these waiters that the state machine has raised. They are no longer among those that `shut` tells."""
    for piece in pieces:
        piece.fail(Unknown("the state machine raised on a command of the same batch"))
