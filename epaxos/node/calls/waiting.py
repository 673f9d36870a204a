"""`until`: repeats a read whenever the log has grown, and returns its first result that is not empty.

A wait begins with a linearizable read, and goes on with stale reads, which involve no peer. Stale reads alone would not
do. Say that CA has acknowledged the write that took the last job, and IR has not executed that write yet. A wait that
began with a stale read at IR would still find the job. Also, a replica that is cut off would wait without an error. So
the wait repeats the linearizable read every `RENEW_S`.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import Any, Final

import trio

from epaxos.errors import Rejected
from epaxos.machines.interface import DescribedMachine
from epaxos.node.calls.retries import check_seconds
from epaxos.node.driver import Running

Wait = Callable[[bytes], Awaitable[bytes]]
"""A function that waits for a change at one replica, as `await_change` does."""
Waiting = Callable[[], AbstractAsyncContextManager[Wait]]

RENEW_S: Final = 5.0
WAIT_S: Final = 1.0
"""The longest time between two stale reads."""
POLL_S: Final = 0.1
"""The time between two stale reads whose result may change while the log does not."""
REST_S: Final = 0.01
"""The shortest pause after a stale read. After a slower read the pause is as long as the read took, so that the replica
has time for other work."""
LATE_S: Final = 1.0
"""How long after the timeout a linearizable read may still end. The wait needs its outcome, since only a failed read
tells a lost quorum from an idle log."""
_START: Final = "__until__"


def until[R](read: Callable[..., R], /, *args: Any, timeout_s: float = 30.0, **kwargs: Any) -> R:
    """Wait until `read(*args, **kwargs)` has a true result, such as a list that is not empty, and return that.

    `read` is `query` of an SQL handle, or a method with `@epaxos.reads` at the handle of an object. `until` blocks or
    is awaited, as `read` is. The result is a hint, since others may see it too: take a job with a write.

    Raises TimeoutError after `timeout_s`, Rejected if the replicas do not answer, and whatever `read` raises.
    """
    check_seconds("timeout_s", timeout_s)
    start: Callable[..., R] | None = getattr(read, _START, None)
    if start is None:
        raise TypeError(
            "expected `db.query`, or a method with `@epaxos.reads` at a handle, followed by its arguments, as in "
            f"`epaxos.until(desk.holder, 7)`, not {read!r:.80}"
        )
    return start(timeout_s, args, kwargs)


def waitable[R](read: R, start: Callable[..., Any]) -> R:
    """Mark `read` as usable with `until`, and return it.

    `until` calls `start` with the timeout, `args` and `kwargs`.
    """
    setattr(read, _START, start)
    return read


async def first_true[R](read: Callable[[bool], Awaitable[R]], waiting: Waiting, timeout_s: float) -> R:
    """Do the work of `until`. `read(True)` makes a stale read, and `read(False)` a linearizable one."""
    end_s = trio.current_time() + timeout_s
    while True:
        with trio.move_on_at(end_s + LATE_S) as late:
            if result := await read(False):
                return result
        if late.cancelled_caught:
            raise Rejected("deadline", "the read got no result in time (is a majority up? See `epaxos status`)")
        with trio.move_on_at(min(end_s, trio.current_time() + RENEW_S)):
            async with waiting() as wait:
                seen = b""
                while True:
                    seen = await wait(seen)  # take the mark before the read, so that no change is missed
                    began_s = trio.current_time()
                    if result := await read(True):
                        return result
                    await trio.sleep(max(REST_S, trio.current_time() - began_s))
        if trio.current_time() >= end_s:
            raise TimeoutError(f"the result was still {result!r:.40} after {timeout_s:g} s")


def waiting_here(running: Running) -> AbstractAsyncContextManager[Wait]:
    """Return the `Waiting` for a replica in this process."""
    return nullcontext(partial(await_change, running))


async def await_change(running: Running, seen: bytes) -> bytes:
    """Wait until this replica's state may differ from the mark `seen`, at most for `WAIT_S`. Return the new mark.

    A mark identifies a state. It holds the cursor of the log, and the number of reads that have used the clock.
    """
    began_s = trio.current_time()
    mark = seen
    cursor, _, timed_reads = seen.partition(b" ")
    with trio.move_on_after(WAIT_S) as scope:
        while (driver := await running()) is not None:
            assert isinstance(driver.machine, DescribedMachine)
            now = b"%d" % driver.engine.applied.cursor, b"%d" % driver.machine.timed_reads
            mark = b" ".join(now)
            if now[0] != cursor:
                break
            if now[1] != timed_reads or driver.readiness.other_release is not None:  # a peer has the state
                scope.deadline = began_s + POLL_S
            # Wake at the next change, and do not wait for the disk: a stale read sees a command before its applied
            # record is durable.
            turns = driver.next_change
            del driver  # hold no reference while waiting, so that a restart can free the old state
            await turns.park()
    return mark
