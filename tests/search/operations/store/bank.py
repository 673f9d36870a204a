"""Transfers under WATCH of two accounts. Every read has the same sum, and the balances follow from the journal."""

from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Final

import trio

from tests.search.operations.ledger import Caller, Violation, demand
from tests.search.operations.store.calls import Call
from tests.search.operations.store.sites import Sites
from tests.search.operations.store.users import plain
from tests.search.operations.store.workload import Role, Workload, account, read_at_once

ACCOUNTS: Final = ("bank:0", "bank:1", "bank:2", "bank:3")
JOURNAL: Final = "bank:journal"


class Bank(Workload):
    """Tellers that compute the new balances themselves."""

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._transfers: dict[bytes, Call] = {}

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        return [self._transfer] * 3

    async def _transfer(self, rng: Random) -> None:
        async with plain(self.sites, rng) as user:
            while await self.sites.pause(rng):
                payer, payee = rng.sample(ACCOUNTS, 2)
                *_, read = await user.begin(("WATCH", payer), ("WATCH", payee), ("MGET", *ACCOUNTS))
                if not read.is_done:
                    await user.go_on(("UNWATCH",))
                    continue
                balances = {key: int(value or 0) for key, value in zip(ACCOUNTS, read.reply, strict=True)}
                if sum(balances.values()):
                    raise Violation(f"money appears or vanishes: {read}")
                await trio.sleep(rng.choice([0, 0, 0.1, 1]) * rng.random())
                amount = self.sites.unique()
                entry = f"{payer} {payee} {amount}".encode()
                body = ("SET", payer, balances[payer] - amount), ("SET", payee, balances[payee] + amount)
                *_, self._transfers[entry] = await user.go_on(("MULTI",), *body, ("RPUSH", JOURNAL, entry), ("EXEC",))
                self._transfers[entry].fail_if_empty()

    async def check(self, store: Caller) -> None:
        """As `Workload.check`."""
        journal, balances = await read_at_once(store, ("LRANGE", JOURNAL, 0, -1), ("MGET", *ACCOUNTS))
        account(self._transfers, journal)
        due = Counter[str]()
        for payer, payee, amount in (entry.decode().split() for entry in journal):
            due[payer] -= int(amount)
            due[payee] += int(amount)
        are_right = [int(each or 0) for each in balances] == [due[key] for key in ACCOUNTS]
        demand(are_right, "money appears or vanishes: the balances do not follow from the journal")
