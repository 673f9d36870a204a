"""`caught_up`: waits until a consumer of the log, which may be another process, has handled the writes so far."""

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, overload

import trio

from epaxos.client.log import AsyncLogHandle, LogHandle, RemoteLog, Worker, key_words
from epaxos.engine.log.texts import TextReader, text_before
from epaxos.errors import LogTruncated, Rejected
from epaxos.node.calls.retries import check_seconds
from epaxos.node.embedding.foreign import SyncReplica
from epaxos.node.embedding.lag import IsGiven, is_any, mark_if_behind
from epaxos.node.replica import Replica
from epaxos.objects.proxy import Proxy, has_calls, replica_of
from epaxos.objects.replicated import Replicated

LOOK_S: Final = 0.01
"""The time between two looks at the saved position."""
ASK_AGAIN_S: Final = 1.0
"""The time after which the log is asked about an unchanged position again. It may have been refused."""


@overload
def caught_up(
    handle: Replicated | SyncReplica | LogHandle,
    saved: Callable[[], str],
    *,
    key: bytes | None = None,
    timeout_s: float = 30.0,
) -> None: ...
@overload
def caught_up(
    handle: Proxy | Replica | AsyncLogHandle,
    saved: Callable[[], str | Awaitable[str]],
    *,
    key: bytes | None = None,
    timeout_s: float = 30.0,
) -> Awaitable[None]: ...
def caught_up(handle: Any, saved: Callable[[], Any], *, key: bytes | None = None, timeout_s: float = 30.0) -> Any:
    """Wait until a consumer has handled every write that any replica acknowledged before this call.

    `saved` returns the position that the consumer has stored, and is called in the caller's thread. `key` is that of
    the consumer's `log`. The wait blocks or is awaited, as the calls of `handle` are. It costs about as much as a read.

    `handle` may be that of `connect` at any site. The handle of a replica must be that of the consumer's own replica,
    unless there is a `key`. Raises TimeoutError after `timeout_s`, also without a quorum. The writes then still stand.
    """
    check_seconds("timeout_s", timeout_s)
    key_words(key)
    is_given = has_calls if isinstance(handle, Proxy) else is_any
    log = replica_of(handle) if isinstance(handle, Proxy) else handle
    look = _Wait(is_given, key, timeout_s).look
    if isinstance(log, RemoteLog):
        step = partial(log._way.run, look)
        blocks = isinstance(log, LogHandle)
    elif isinstance(log, SyncReplica):  # under asyncio too
        step = partial(log._run, look, log._replica)
        blocks = log._run == log._bridge.block
    elif isinstance(log, Replica):
        step = partial(look, log)
        blocks = False
    else:
        raise TypeError(f"expected the handle of an object, of a replica or of a plain log, not {handle!r}")

    async def awaited() -> None:
        while not await step(await text if inspect.isawaitable(text := saved()) else text):
            pass

    if not blocks:
        return awaited()
    while not step(saved()):
        pass
    return None


class _Wait:
    """The side of `caught_up` that runs under trio."""

    def __init__(self, is_given: IsGiven, key: bytes | None, timeout_s: float) -> None:
        self._is_given = is_given
        self._key = key
        self._timeout_s = timeout_s
        self._end_s: float | None = None
        self._mark = ""
        self._asked: tuple[str, float] | None = None
        """The position of the last question, and when it was answered."""
        self._why = "the log has not answered (is a majority up? See `epaxos status`)"

    async def look(self, log: Replica | Worker, saved: str) -> bool:
        """Return True if the consumer has caught up, or else False after a pause. Raises TimeoutError."""
        if not isinstance(saved, str):
            raise TypeError(f'`saved` must return a position, or "" for the start, not {saved!r}')
        entry, is_within, _ = saved.partition(".")
        saved = text_before(entry) if is_within else entry
        TextReader(saved, self._key)  # it raises the ValueError of `Replica.log`
        self._end_s = self._end_s or trio.current_time() + self._timeout_s
        with trio.move_on_at(self._end_s):
            if self._asked is None or saved != self._asked[0] or trio.current_time() >= self._asked[1] + ASK_AGAIN_S:
                if await self._has_passed(log, saved):
                    return True
                self._asked = saved, trio.current_time()
            await trio.sleep(LOOK_S)
            return False
        raise TimeoutError(f"the consumer has not caught up within {self._timeout_s:g} s: {self._why}")

    async def _has_passed(self, log: Replica | Worker, saved: str) -> bool:
        try:
            if isinstance(log, Replica):
                self._mark = await mark_if_behind(log, self._is_given, saved, self._mark, self._key)
            else:
                reply = await log.lines.ask("BEHIND", saved, self._mark, *key_words(self._key), position=saved)
                self._mark = reply.decode()
        except (LogTruncated, Rejected) as error:  # the consumer meets the same, and will save another position
            if isinstance(error, Rejected) and error.reason == "closed":
                raise
            self._why = str(error)
            return False
        self._why = "it lags, or does not run"
        return not self._mark
