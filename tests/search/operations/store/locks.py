"""Real holders of `Client.lock`. Their blocks never overlap, whatever their wires do, and the tokens grow."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from random import Random
from typing import Final

import trio

from epaxos.errors import LockLost, Rejected, Unknown
from tests.search.operations.connection import Path
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.sites import Sites
from tests.search.operations.store.users import Native, native
from tests.search.operations.store.workload import Role, Workload

NAME: Final = "mutex"


class Locks(Workload):
    """Programs that take turns. In a seed with faults, the wires of two are slow, and fall silent in their blocks."""

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._holder: Native | None = None
        self._token = 0

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`. The third takes the lock as soon as it has expired."""
        shaken = partial(self._take_turns, is_shaken=self.sites.has_faults)
        return [shaken, shaken, partial(self._take_turns, is_shaken=False)]

    async def _take_turns(self, rng: Random, *, is_shaken: bool) -> None:
        async with native(self.sites, rng) as user:
            while await self.sites.pause(rng, 0.05 if is_shaken else 0.4):
                ttl_s = rng.choice([0.5, 1])
                self._delay(user.host, rng, ttl_s * is_shaken)
                with user.deadline(), suppress(LockLost, TimeoutError, Rejected, Unknown):
                    async with user.client.lock(NAME, ttl_s=ttl_s, wait_s=rng.choice([0, 3, 3])) as held:
                        with self._holding(user, held.token):
                            await trio.sleep(rng.choice([0, 0.1, 0.8 * is_shaken]) * ttl_s)
                            if is_shaken and rng.random() < 0.7:
                                self.sites.nursery.start_soon(self._silence, user.host, rng.randrange(3), 1.5 * ttl_s)
                                await trio.sleep(2 * ttl_s)

    @contextmanager
    def _holding(self, user: Native, token: int) -> Iterator[None]:
        if self._holder is not None:
            raise Violation(f"a lock has two holders: {self._holder.name} and {user.name}")
        if token <= self._token:
            raise Violation(f"a token does not grow: {user.name} gets {token} after {self._token}")
        self._holder = user
        self._token = token
        try:
            yield
        finally:
            self._holder = None

    def _paths(self, host: Host) -> tuple[list[Path], list[Path]]:
        """Return the paths of a client's commands, and those of its replies."""
        path, replicas = self.sites.network.path, self.sites.hosts
        return [path(host, each) for each in replicas], [path(each, host) for each in replicas]

    def _delay(self, host: Host, rng: Random, up_to_s: float) -> None:
        for paths, scales in zip(self._paths(host), ((0, 0, 0, 1), (0, 0.5, 0.5, 1)), strict=True):
            delay_us = round(1e6 * up_to_s * rng.choice(scales) * rng.uniform(0.5, 1))
            for path in paths:
                path.delay_us = delay_us

    async def _silence(self, host: Host, direction: int, seconds: float) -> None:
        """Stall the commands of a client (0), its replies (1), or both."""
        commands, replies = self._paths(host)
        paths = (commands, replies, commands + replies)[direction]
        for path in paths:
            path.stall()
        await trio.sleep(seconds)
        for path in paths:
            path.flow()

    async def check(self, store: Caller) -> None:
        """Do nothing: each block is checked as it begins."""
