"""Answers the retry of a session's command from the local session table, so that no further copy is sent.

Say that 4 MB of commands wait for a narrow link, and their calls time out. Each retry would add a copy behind them, and
time out in turn, although this replica has executed the first copy meanwhile. So a retry gets its outcome from the
session table, if the table has it. While this replica's earlier copy is in flight, the retry waits in the queue, where
the usual bounds and deadlines apply.

That is safe: a copy of an executed command has no effect, and the log would give it the same result. But only a logged
command restarts the idle time of its session at all replicas, so the retry of an idle session goes through the log.
"""

from collections.abc import Callable, Iterator

from epaxos.engine.batching.in_flight import InFlight
from epaxos.engine.batching.slices import CommandSlice
from epaxos.engine.sessions.session_table import Sessions
from epaxos.engine.sessions.stamps import SessionId, Stamp, stamps_of
from epaxos.ids import BatchNumber


class Retries:
    """Finds the retries among new commands, and answers or holds them."""

    def __init__(self, sessions: Sessions, in_flight: InFlight, is_idle: Callable[[SessionId], bool]) -> None:
        self._sessions = sessions
        self._batches = in_flight.batches
        self._is_idle = is_idle

    def sift(self, slice_: CommandSlice, must_log: bool) -> Iterator[CommandSlice]:
        """Answer the retries in a new slice whose outcome is known, and yield its other commands in order.

        A retry whose earlier copy is in flight is yielded as a slice of its own, so that only it waits. With
        `must_log`, a retry is not answered here even if its outcome is known.
        """
        first = 0
        for at, stamp in self._sessions.repeated(stamps_of(slice_.packed, 0)):
            is_known = not must_log and not self._is_idle(stamp.session) and self._sessions.outcome(stamp) is not None
            earlier = None if is_known else self._batch_with(stamp)
            if not is_known and earlier is None:
                continue
            if first < at:
                yield slice_.cut(first, at - first)
            retry = slice_.cut(at, 1)
            first = at + 1
            if earlier is None:
                self._answer(retry, stamp)
            else:
                retry.earlier_copy = earlier, stamp
                yield retry
        if first < slice_.count:
            yield slice_.cut(first, slice_.count - first) if first else slice_

    def holds(self, retry: CommandSlice) -> bool:
        """True if a retry must still wait, because its earlier copy is in flight.

        Once that copy has executed, the retry gets its outcome here. If the copy has had no effect, the retry keeps its
        waiter, and is proposed like any other command.
        """
        assert retry.earlier_copy is not None
        name, stamp = retry.earlier_copy
        if retry.waiter is not None and name in self._batches:
            return True
        retry.earlier_copy = None
        self._answer(retry, stamp)
        return False

    def _answer(self, retry: CommandSlice, stamp: Stamp) -> None:
        if retry.waiter is None or (outcome := self._sessions.outcome(stamp)) is None:
            return
        if isinstance(outcome, bytes):
            retry.waiter.reply(retry.numbers[0], 1, outcome)
            retry.waiter = None
        else:
            retry.fail(outcome)

    def _batch_with(self, stamp: Stamp) -> BatchNumber | None:
        for name, proposed in self._batches.items():
            if proposed.batch.engine_entries:
                if proposed.stamped is None:
                    proposed.stamped = {each[:2] for each in stamps_of(proposed.batch.data) if isinstance(each, Stamp)}
                if stamp[:2] in proposed.stamped:
                    return name
        return None
