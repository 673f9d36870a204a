"""A native client in a thread of its own, with its locks, for programs that run asyncio or no event loop."""

from __future__ import annotations

from collections import deque
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any

import trio

from epaxos.client import Client
from epaxos.client.commands import Key
from epaxos.client.link import Word
from epaxos.client.lock import Held
from epaxos.config import Config
from epaxos.errors import Unknown
from epaxos.runtime.bridge import Bridge, Work


class Holding:
    """A lock that the thread of a portal holds for another one."""

    def __init__(self, portal: Portal) -> None:
        self.taken: Future[Held] = Future()
        self.ended: Future[None] = Future()
        """Done when the lock was released, or with LockLost when it was lost."""
        self.scope = trio.CancelScope()
        self._portal = portal

    def finish(self) -> None:
        """Release the lock, or stop waiting for it. `ended` says when that is done."""
        self._portal.soon(self.scope.cancel)


class Portal(Bridge[Client]):
    """One client in a thread of its own, from `start` to `end`."""

    def __init__(self, config: Config | str | Path, near: str | None, retry_ms: int, fifo: bool) -> None:
        """As `Client`. Raises ConfigError."""
        self.client = Client(config, near, retry_ms=retry_ms, fifo=fifo)
        super().__init__("client", lambda: self.client)
        self._fifo = fifo
        self._in_order: deque[Work] = deque()
        """The unanswered commands of a FIFO client. A caller waits for each."""

    def start(self) -> None:
        """Start the thread. Return when it takes commands, after about a millisecond: it does not connect yet."""
        super().start()
        self.opened.result()

    def ask(self, args: tuple[Word, ...]) -> Future[Any]:
        """Send any command. Return the future of its outcome, which is unknown if the future is cancelled."""
        return self._work_on(partial(self.client.execute, *args), self._enqueue if self._fifo else self._spawn)

    def hold(self, name: Key, ttl: float, holder: Word | None, wait_s: float | None) -> Holding:
        """Take a lock, and hold it until `Holding.finish` is called."""
        holding = Holding(self)
        if not self.soon(self._begin_to_hold, name, ttl, holder, wait_s, holding):
            refused = self._refusal()
            holding.taken.set_exception(refused)
            holding.ended.set_exception(refused)
        return holding

    # -- in the thread

    def _run(self) -> None:
        super()._run()
        if self.failure is not None and self.opened.exception() is None:
            raise self.failure  # a fault of the client itself, whose traceback no caller gets

    def _begin_to_hold(
        self, name: Key, ttl: float, holder: Word | None, wait_s: float | None, holding: Holding
    ) -> None:
        self._open |= {holding.taken, holding.ended}
        if self._nursery is None:
            for future in (holding.taken, holding.ended):
                self._settle(future, self._refusal())
        else:
            self._nursery.start_soon(self._hold, name, ttl, holder, wait_s, holding)

    async def _hold(self, name: Key, ttl: float, holder: Word | None, wait_s: float | None, holding: Holding) -> None:
        failure: Exception | None = None
        with holding.scope:
            try:
                async with self.client.lock(name, ttl=ttl, holder=holder, wait_s=wait_s) as held:
                    self._settle(holding.taken, held)
                    await trio.sleep_forever()
            except Exception as error:  # noqa: BLE001  # the caller gets every error
                failure = error
        if not holding.taken.done():
            self._settle(holding.taken, failure or Unknown("the lock was given up before it was taken"))
        self._settle(holding.ended, failure)

    def _enqueue(self, work: Work) -> None:
        self._in_order.append(work)
        if len(self._in_order) == 1:
            self._spawn(self._answer_in_order)

    async def _answer_in_order(self) -> None:
        """Send the commands one after the other. Tasks that are started together would run in any order."""
        while self._in_order:
            await self._in_order[0]()
            self._in_order.popleft()
