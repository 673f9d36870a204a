"""Increments by native clients that retry, and live briefly. Each takes effect once, and its reply is its own."""

from collections.abc import Sequence
from itertools import pairwise
from random import Random
from typing import Final

import trio

from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.calls import Call
from tests.search.operations.store.sites import Sites
from tests.search.operations.store.users import Native, native
from tests.search.operations.store.workload import Role, Workload, account

TOTAL: Final = "count:total"
EACH: Final = "count:each"
"""A hash with a field for each call. In one sum, an unknown outcome would hide a doubled call."""


class Counters(Workload):
    """Programs that are cancelled in the middle of their calls, and start again."""

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._users: list[Native] = []

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        return [self._count] * 3

    async def _count(self, rng: Random) -> None:
        while not self.sites.is_calm:
            async with native(self.sites, rng) as user:
                self._users.append(user)
                with trio.move_on_after(rng.choice([1, 5, 100]) * rng.random()):
                    while await self.sites.pause(rng):
                        fields = [self.sites.unique() for _ in range(rng.choice([1, 1, 3, 12]))]
                        is_total = rng.random() < 0.5
                        await user.send(*(("INCR", TOTAL) if is_total else ("HINCRBY", EACH, at, 1) for at in fields))

    async def check(self, store: Caller) -> None:
        """As `Workload.check`."""
        calls = [call for user in self._users for call in user.calls]
        fields = await store.execute("HGETALL", EACH)
        found = [field for field, count in zip(fields[::2], fields[1::2], strict=True) for _ in range(int(count))]
        account({str(call.words[2]).encode(): call for call in calls if call.words[1] == EACH}, found)
        _check_total([call for call in calls if call.words[1] == TOTAL], int(await store.execute("GET", TOTAL) or 0))


def _check_total(calls: Sequence[Call], total: int) -> None:
    done = sorted((call for call in calls if call.is_done), key=lambda call: call.reply)
    unknown = sum(call.is_unknown for call in calls)
    if not len(done) <= total <= len(done) + unknown:
        raise Violation(f"a write is doubled or lost: {total} after {len(done)} increments, and {unknown} unknown ones")
    latest = 0
    for lower, higher in pairwise(done):
        latest = max(latest, lower.begun)
        if lower.reply == higher.reply or higher.ended < latest:
            raise Violation(f"a counter is not linearizable: {lower} {higher}")
