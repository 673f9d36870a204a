"""`Client.watch`. A cache that follows the manual's recipe is right at the end, and hears no change twice."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

import trio

from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.calls import Call
from tests.search.operations.store.sites import Sites
from tests.search.operations.store.users import anyone, native
from tests.search.operations.store.workload import Role, Workload, account

PREFIX: Final = "watched:"


@dataclass
class _Cache:
    """What a watcher knows since its last change without a key."""

    read: set[bytes] = field(default_factory=set)
    heard: set[bytes] = field(default_factory=set)


class Watches(Workload):
    """Writers of new keys, and watchers that may give up on each wait."""

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._writes: dict[bytes, Call] = {}
        self._caches: dict[str, _Cache] = {}

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        return [self._write] * 2

    def listeners(self) -> Sequence[Role]:
        """As `Workload.listeners`."""
        return [self._watch] * 2

    async def _write(self, rng: Random) -> None:
        async with anyone(self.sites, rng) as user:
            while await self.sites.pause(rng):
                key = f"{PREFIX}{self.sites.unique()}".encode()
                self._writes[key] = await user.call("SET", key, 1)

    async def _watch(self, rng: Random) -> None:
        wait_s = rng.choice([math.inf, 0.1, 0.7])
        async with native(self.sites, rng, retry_ms=90_000) as user:
            user.impatience = 0
            cache = self._caches[user.name] = _Cache()
            async with user.client.watch(PREFIX) as changes:
                while True:
                    change = None
                    with trio.move_on_after(wait_s):
                        change = await anext(changes)
                    if change is None:
                        continue
                    if change.key is None:
                        cache = self._caches[user.name] = _Cache()
                        while not (read := await user.call("KEYS", f"{PREFIX}*")).is_done:  # noqa: ASYNC110
                            await trio.sleep(0.3)
                        cache.read.update(read.reply)
                    elif change.key in cache.heard:
                        raise Violation(f"a watcher hears a change twice: {user.name}, of {change.key!r}")
                    else:
                        cache.heard.add(change.key)

    async def check(self, store: Caller) -> None:
        """As `Workload.check`."""
        account(self._writes, await store.execute("KEYS", f"{PREFIX}*"))

        async def are_right() -> bool:
            keys = set(await store.execute("KEYS", f"{PREFIX}*"))
            return all(cache.read | cache.heard == keys for cache in self._caches.values())

        await self.sites.must(are_right, "a watcher misses a change, or hears one that never happened")
