"""Lets one coroutine serve a handle whose calls block, one under asyncio, and one under trio."""

import asyncio
import inspect
import threading
import time
from collections.abc import Callable, Coroutine
from queue import SimpleQueue
from typing import Any, NamedTuple, cast

import outcome
import trio

from epaxos.node.embedding.context_manager import runs_trio
from epaxos.objects.proxy import AsyncHandle
from epaxos.runtime import threads
from epaxos.runtime.nursery import bare_nursery

type Loop = Callable[[], Coroutine[Any, Any, None]]


async def settled(value: Any) -> Any:
    """Return the result of a call that has blocked, or is to be awaited."""
    return await value if inspect.isawaitable(value) else value


def blocking[R](coroutine: Coroutine[Any, Any, R]) -> R:
    """Run a coroutine whose calls all block."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(R, stop.value)
    coroutine.close()
    raise TypeError("the calls of this handle block: open it with `async with` to await anything")


async def _in_threads(loop: Loop, count: int) -> None:
    """No thread is joined: Ctrl-C must reach the handle's block, whose end ends the threads."""
    ended = SimpleQueue[outcome.Outcome[None]]()
    for _ in range(count):
        threads.start("epaxos-work", lambda: ended.put(outcome.capture(blocking, loop())))
    for _ in range(count):
        ended.get().unwrap()


async def _in_asyncio(loop: Loop, count: int) -> None:
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(count):
                group.create_task(loop())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def _in_trio(loop: Loop, count: int) -> None:
    async with bare_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(loop)


class Manner(NamedTuple):
    """The ways to wait. Pass the result of `sleep`, and that of a lock's `acquire`, to `settled`."""

    sleep: Callable[[float], Any]
    lock: Callable[[], Any]
    at_once: Callable[[Loop, int], Coroutine[Any, Any, None]]
    """Runs so many copies of a loop, until all have returned or one has raised."""


def manner_of(handle: object) -> Manner:
    """Return the manner in which the calls of a handle wait. For an awaited handle, call it in the event loop."""
    if not isinstance(handle, AsyncHandle):
        return Manner(time.sleep, threading.Lock, _in_threads)
    if runs_trio():
        return Manner(trio.sleep, trio.Lock, _in_trio)
    return Manner(asyncio.sleep, asyncio.Lock, _in_asyncio)
