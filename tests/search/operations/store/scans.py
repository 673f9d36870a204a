"""SCAN returns each key that stays exactly once, while the table grows and the client changes its replica."""

from collections import Counter
from collections.abc import Iterable, Sequence
from random import Random
from typing import Final

from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.calls import Words
from tests.search.operations.store.users import anyone
from tests.search.operations.store.workload import Role, Workload

STAYING: Final = [b"scan:%d" % number for number in range(30)]


class Scans(Workload):
    """Clients that scan, and one that adds and deletes other keys."""

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        return [self._scan, self._scan, self._churn]

    async def prepare(self, store: Caller) -> None:
        """As `Workload.prepare`."""
        await store.execute(*_set_all(STAYING))

    async def _churn(self, rng: Random) -> None:
        async with anyone(self.sites, rng) as user:
            while await self.sites.pause(rng, 0.6):
                keys = [b"scan:other%d" % number for number in range(rng.choice([5, 100]))]
                await user.send(("DEL", *keys) if rng.random() < 0.5 else _set_all(keys))

    async def _scan(self, rng: Random) -> None:
        cursor, found = b"0", Counter[bytes]()
        async with anyone(self.sites, rng) as user:
            while await self.sites.pause(rng, 0.2):
                call = await user.call("SCAN", cursor, "MATCH", "scan:*", "COUNT", 25)
                if call.is_done:
                    cursor, keys = call.reply
                    found.update(keys)
                if call.is_done and cursor == b"0":
                    for key in (key for key in STAYING if found[key] != 1):
                        raise Violation(f"a scan returns a key {found[key]} times: {key!r}, until {call}")
                    found.clear()

    async def check(self, store: Caller) -> None:
        """Do nothing: each scan is checked as it ends."""


def _set_all(keys: Iterable[bytes]) -> Words:
    return ("MSET", *(word for key in keys for word in (key, b"1")))
