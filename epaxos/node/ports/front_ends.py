"""Lets a stop drain the Redis servers of one incarnation, and hold their blocking pops. See `node/stop.py`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple, Protocol as Interface

import trio

from epaxos.net.endpoint import DRAIN_MAX_S


class Pops(Interface):
    """The part of `kv.server.blocking.BlockedClients` that a stop needs."""

    @property
    def holds_elements(self) -> bool:
        """True if an element may have been popped, and is neither delivered to its client nor pushed back."""

    def hold_pops(self, is_on: bool) -> None:
        """Stop beginning pops if `is_on`, else resume."""


class _FrontEnd(NamedTuple):
    pops: Pops
    stopping: trio.Event
    drained: trio.Event


class FrontEnds:
    """The Redis servers (`Gateway`) that serve clients now. A program may run several, each on its own port."""

    def __init__(self, changed: Callable[[], None]) -> None:
        """`changed` is called when a gateway comes or goes."""
        self._changed = changed
        self._serving: list[_FrontEnd] = []
        self._is_stopping = False
        self._is_holding = False

    def __len__(self) -> int:
        return len(self._serving)

    @contextmanager
    def serving(self, pops: Pops, stopping: trio.Event) -> Iterator[None]:
        """Register a gateway while the block lasts. Once `stopping` is set, it must drain its clients and end."""
        if self._is_stopping:
            stopping.set()
        pops.hold_pops(self._is_holding)
        self._serving.append(front_end := _FrontEnd(pops, stopping, trio.Event()))
        self._changed()
        try:
            yield
        finally:
            self._serving.remove(front_end)
            front_end.drained.set()
            self._changed()

    @property
    def holds_elements(self) -> bool:
        return any(each.pops.holds_elements for each in self._serving)

    def hold_pops(self, is_on: bool) -> None:
        self._is_holding = is_on
        for each in self._serving:
            each.pops.hold_pops(is_on)

    async def drain(self) -> None:
        """Stop the gateways, and wait until they have answered their clients, which needs a running replica."""
        self._is_stopping = True
        for each in self._serving:
            each.stopping.set()
        with trio.move_on_after(DRAIN_MAX_S):
            while self._serving:
                await self._serving[0].drained.wait()
