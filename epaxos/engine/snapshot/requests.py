"""The one way in which code outside the engine gets a checkpoint: the input `AskCheckpoint`.

A checkpoint need not lead to a snapshot. It does not count if it executes together with the end of an epoch, and it
gets no snapshot while the previous snapshot is being written. So the engine repeats it until the caller has what it
asked for. The engine's own parts wait for no answer, and call `Schedule.want`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from epaxos.engine.alarms import Sleeper
from epaxos.engine.epochs.position import PACKED_CHECKPOINT
from epaxos.engine.snapshot.checkpoints import Checkpoints
from epaxos.engine.submission import Cancel, Submit, UnthrottleSnapshot
from epaxos.errors import Refused, Rejected, Unknown
from epaxos.protocols.interface import NEVER

RETRY_US: Final = 500_000
"""The pause before another checkpoint is proposed, if the last one has led to no snapshot."""
WRITING_US: Final = 600_000_000
"""The longest wait for a snapshot that was asked for, unless the request is urgent."""

Outcome = int | Rejected | Unknown | Refused
"""The number of a checkpoint, the error of its command, or Refused if the state cannot be saved."""


@dataclass(frozen=True, slots=True)
class AskCheckpoint:
    """An input: take a snapshot with every command that any replica has acknowledged so far."""

    waiter: Callable[[Outcome], object]
    """Called once, when that snapshot is on this replica's disk, or has failed. It must not block."""
    timeout_us: int
    """How long each checkpoint may take to execute."""
    awaits_snapshot: bool = True
    """If False, the waiter is called as soon as the checkpoint has executed, before its snapshot is written.

    That suits a replica without a state to save, and a caller that waits for the snapshots of a majority instead.
    """
    is_urgent: bool = False
    """True if the replica serves nobody until the answer. It then writes at the speed of the disk, however long that
    takes: after a deadline the caller could only ask for another snapshot, which would be as slow."""


@dataclass(frozen=True, slots=True)
class WithdrawCheckpoint:
    """An input: the caller has given up. Its checkpoint is not repeated, and is dropped unless it is proposed."""

    asked: AskCheckpoint


class Requests(Sleeper):
    """Tracks each `AskCheckpoint` until it has an outcome. So it holds one request for each caller that waits."""

    def __init__(self, checkpoints: Checkpoints, submit: Callable[[Submit], None], now_us: Callable[[], int]) -> None:
        """`submit` takes commands as it does those of clients. `now_us` returns the time of the present turn."""
        self._checkpoints = checkpoints
        self._submit = submit
        self._now_us = now_us
        self._open: list[_Request] = []
        checkpoints.is_awaited = lambda: any(each.item.awaits_snapshot for each in self._open)

    def ask(self, item: AskCheckpoint) -> None:
        """Propose a checkpoint for a new request.

        A checkpoint that is already under way is not enough, since an acknowledged write may be ordered after it.
        """
        until_us = NEVER if item.is_urgent else self._now_us() + WRITING_US
        request = _Request(item, until_us, self._checkpoints, self.look)
        self._open.append(request)
        self._propose(request)

    def withdraw(self, item: WithdrawCheckpoint) -> list[Cancel]:
        """Forget a request, if it is still open. Return what cancels its command."""
        found = [each for each in self._open if each.item is item.asked]
        self._open = [each for each in self._open if each not in found]
        return [Cancel(each) for each in found]

    def look(self) -> None:
        """Have `step` called in this turn, since a request may have its outcome now."""
        if self._open:
            self.wake_us = 0

    def step(self) -> None:
        """Answer the requests that have an outcome, and repeat the checkpoints of the others. Call it at `wake_us`."""
        now_us = self._now_us()
        self.wake_us = now_us + RETRY_US
        for request in [each for each in self._open if not each.is_proposed]:
            if (outcome := self._outcome(request)) is not None:
                self._open.remove(request)
                request.item.waiter(outcome)
            elif self._checkpoints.snapshots.is_writing and request.item.awaits_snapshot:
                request.again_us = now_us
            elif request.again_us == NEVER:
                request.again_us = now_us + RETRY_US
            elif request.again_us <= now_us:
                self._propose(request)
        if any(each.item.is_urgent for each in self._open):
            self._checkpoints.pace.unthrottle(UnthrottleSnapshot(now_us + 2 * RETRY_US))
        if not self._open:
            self.wake_us = NEVER

    def shut(self) -> None:
        """Answer all requests, after the commands have their outcomes. No turn may follow."""
        for request in self._open:
            request.item.waiter(request.error or Rejected("closed", "the replica has shut down"))
        self._open.clear()

    def _propose(self, request: _Request) -> None:
        request.is_proposed = True
        request.again_us = NEVER
        if request.item.awaits_snapshot:
            self._checkpoints.schedule.stop_awaiting()
        self._submit(Submit(request, 0, PACKED_CHECKPOINT, 1, self._now_us() + request.item.timeout_us))

    def _outcome(self, request: _Request) -> Outcome | None:
        checkpoints = self._checkpoints
        manifest = checkpoints.snapshots.manifest
        if request.error is not None:
            return request.error
        if checkpoints.number >= request.least:
            if not request.item.awaits_snapshot:
                return checkpoints.number
            if manifest is not None and manifest.number >= request.least:
                return manifest.number
            if not checkpoints.snapshots.is_writing and checkpoints.snapshot_failure:
                return Refused(checkpoints.snapshot_failure)
        if self._now_us() >= request.until_us:
            return Rejected("deadline", f"no snapshot was written within {WRITING_US // 10**6} s: see `epaxos status`")
        return None


class _Request:
    """One `AskCheckpoint`, and the `Waiter` of its checkpoints."""

    def __init__(self, item: AskCheckpoint, until_us: int, checkpoints: Checkpoints, look: Callable[[], None]) -> None:
        self.item = item
        self.until_us = until_us
        self._checkpoints = checkpoints
        self._look = look
        self.is_proposed = False
        """True while one of its checkpoints has no outcome."""
        self.again_us = NEVER
        """The time from which its checkpoint is repeated."""
        self.least = NEVER
        """The first checkpoint that follows all commands from before the request. Any later one meets it too."""
        self.error: Rejected | Unknown | None = None

    def reply(self, first: int, count: int, data: bytes) -> None:
        """See `submission.Waiter`. The checkpoint gets its number only at the end of its SCC."""
        self.is_proposed = False
        self.least = min(self.least, self._checkpoints.number + 1)
        self._look()

    def fail(self, first: int, count: int, error: Rejected | Unknown) -> None:
        """See `submission.Waiter`."""
        self.is_proposed = False
        self.error = error
        self._look()
