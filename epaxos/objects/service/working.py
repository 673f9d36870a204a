"""`work`: does the tasks of a `ReplicatedTasks`, in any number of processes."""

import asyncio
import inspect
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, overload

from epaxos.errors import Rejected, Unknown
from epaxos.node.calls.waiting import RENEW_S, until
from epaxos.objects.proxy import AsyncHandle, Proxy, binding_of
from epaxos.objects.ready_made import TTL_MAX_S
from epaxos.objects.service.manner import blocking, manner_of, settled
from epaxos.objects.service.tasks import ReplicatedTasks

PAUSE_S: Final = 1.0
"""The pause after the replicas have rejected a claim, or have not answered."""
_LOG: Final = logging.getLogger("epaxos.work")


@overload
def work(
    tasks: ReplicatedTasks, do: Callable[[str, Any, int], object], *, concurrency: int = 16, lease_s: float = 30.0
) -> None: ...
@overload
def work(
    tasks: Proxy, do: Callable[[str, Any, int], Awaitable[object]], *, concurrency: int = 16, lease_s: float = 30.0
) -> Awaitable[None]: ...
def work(tasks: Any, do: Callable[..., Any], *, concurrency: int = 16, lease_s: float = 30.0) -> Any:
    """Call `do(id, item, attempt)` for each due task until it has returned once. End with the block of the handle.

    `tasks` is the `ReplicatedTasks` of a handle. `work` and `do` block or are awaited, as the calls of that handle are.
    Any number of processes may work at once, each on `concurrency` tasks. Outages of the cluster are waited out.

    If `do` raises, the logger `epaxos.work` gets the error, and the task is due again after a pause that doubles from
    about 1 s to 10 minutes. If `do` still runs after `lease_s` and that pause, another attempt begins. To give up a
    task, return. Raises TypeError for an `async def` with a handle that blocks.
    """
    binding_of(tasks)
    if not hasattr(tasks, "_claim"):
        raise TypeError("expected the `ReplicatedTasks` of a handle, as in `epaxos.work(shop.tasks, do)`")
    if type(concurrency) is not int or concurrency < 1:
        raise ValueError(f"concurrency is a whole number from 1 on, not {concurrency!r}")
    if not (isinstance(lease_s, int | float) and 0 < lease_s <= TTL_MAX_S):
        raise ValueError(f"lease_s is a number of seconds above 0 and up to {TTL_MAX_S:,}, not {lease_s!r}")
    if not callable(do) or inspect.isgeneratorfunction(do) or inspect.isasyncgenfunction(do):
        raise TypeError(f"do is a function of `id`, `item` and `attempt`, without `yield`, not {do!r}")
    is_awaited = isinstance(tasks, AsyncHandle)
    if inspect.iscoroutinefunction(do) and not is_awaited:
        raise TypeError("the calls of this handle block, so `do` must too: open the handle with `async with`")
    running = _run(tasks, do, concurrency, lease_s)
    return running if is_awaited else blocking(running)


async def _run(tasks: Any, do: Callable[..., Any], concurrency: int, lease_s: float) -> None:
    crew = _Crew(tasks, do, lease_s)
    try:
        await crew.manner.at_once(crew.work, concurrency)
    finally:
        crew.is_dismissed = True  # nothing cancels a thread


class _Crew:
    """The concurrent loops of one `work`. One of them claims for all that are idle, so no lease runs out in a queue."""

    def __init__(self, tasks: Any, do: Callable[..., Any], lease_s: float) -> None:
        self._tasks = tasks
        self._do = do
        self._lease_s = lease_s
        self._is_open = binding_of(tasks).is_open
        self._codec = binding_of(tasks).schema.codec
        self.manner = manner_of(tasks)
        self.is_dismissed = False
        self._claiming = self.manner.lock()
        self._claimed = deque[tuple[str, Any, int]]()
        self._idle = deque[None]()
        """An item for each loop without a task. Unlike a number, it needs no lock."""
        self._expects_more = False
        """True if the last claim got all that it asked for. The next one then saves the round trip of a read."""

    @property
    def _goes_on(self) -> bool:
        return not self.is_dismissed and self._is_open()

    async def work(self) -> None:
        """Do one task after another."""
        while claimed := await self._take():
            task, item, attempt = claimed
            has_returned = await self._attempt(task, item, attempt)
            with suppress(Rejected, Unknown):  # the end of its lease makes the task due again
                await settled(self._tasks.finish(task) if has_returned else self._tasks._retry(task, attempt))

    async def _attempt(self, task: str, item: Any, attempt: int) -> bool:
        try:
            self._codec.dumps_result(item)  # it raises for a stand-in, so the task waits for a newer worker
            await settled(self._do(task, item, attempt))
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, asyncio.CancelledError) and _is_cancelled():
                raise
            if self._goes_on:
                _LOG.exception("attempt %d of the task %s has failed", attempt, task)
            return False
        return True

    async def _take(self) -> tuple[str, Any, int] | None:
        self._idle.append(None)
        await settled(self._claiming.acquire())
        try:
            while not self._claimed and self._goes_on:
                await self._claim()
            return self._claimed.popleft() if self._claimed else None
        finally:
            self._idle.pop()
            self._claiming.release()

    async def _claim(self) -> None:
        try:
            if not self._expects_more:
                await settled(until(self._tasks._is_due, timeout_s=RENEW_S))
            self._expects_more = False
            if self._goes_on:
                limit = len(self._idle)
                self._claimed.extend(await self._claim_up_to(limit))
                self._expects_more = len(self._claimed) == limit
        except TimeoutError:
            pass
        except (Rejected, Unknown) as error:
            if self._goes_on:
                _LOG.warning("no task can be claimed: %s", error)
                await settled(self.manner.sleep(PAUSE_S))

    async def _claim_up_to(self, limit: int) -> Any:
        try:
            return await settled(self._tasks._claim(limit, self._lease_s))
        except (Unknown, RuntimeError) as error:
            if claimed := getattr(error, "result", None):  # an item does not decode, which must not delay the others
                return claimed
            raise


def _is_cancelled() -> bool:
    """False if a CancelledError is only that of another task, which `do` has awaited. It must not end a loop."""
    with suppress(RuntimeError):  # no event loop of asyncio runs here
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0
    return False
