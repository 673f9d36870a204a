"""The reliable queue of BLMOVE and LREM. No fault loses a job, and no job goes to two workers."""

from collections.abc import Sequence
from random import Random
from typing import Final

from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.calls import Call
from tests.search.operations.store.sites import Moment, Sites
from tests.search.operations.store.users import anyone
from tests.search.operations.store.workload import TIMEOUTS_S, Role, Workload, account, jobs_in, read_at_once

TO_DO: Final = "move:todo"
TAKEN: Final = ("move:0", "move:1")


class Moves(Workload):
    """A producer, and workers that remove each job from their list when it is done."""

    moments = (Moment.COMMAND, Moment.POP)

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._pushes: dict[bytes, Call] = {}
        self._takes: dict[bytes, Call] = {}
        self._removals: dict[bytes, Call] = {}

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        return [self._produce] + [self._work] * 3

    async def _produce(self, rng: Random) -> None:
        async with anyone(self.sites, rng) as user:
            while await self.sites.pause(rng, 0.2):
                job = self.new_job()
                self._pushes[job] = await user.call("LPUSH", TO_DO, job)

    async def _work(self, rng: Random) -> None:
        own = rng.choice(TAKEN)
        async with anyone(self.sites, rng, retry_ms=0) as user:
            while await self.sites.pause(rng, 0.15):
                take = await user.call("BLMOVE", TO_DO, own, "RIGHT", "LEFT", rng.choice(TIMEOUTS_S))
                for job in jobs_in(take.reply):
                    if self._takes.setdefault(job, take) is not take:
                        raise Violation(f"a job goes to two workers: {self._takes[job]} {take}")
                    removal = self._removals[job] = await user.call("LREM", own, 1, job)
                    if removal.is_done and removal.reply != 1:
                        raise Violation(f"a job is not in the list of its worker: {take} {removal}")

    async def release(self, store: Caller) -> None:
        """As `Workload.release`."""
        await store.execute("LPUSH", TO_DO, *["end"] * 10)

    async def check(self, store: Caller) -> None:
        """As `Workload.check`."""
        left = jobs_in(await read_at_once(store, *(("LRANGE", key, 0, -1) for key in (TO_DO, *TAKEN))))
        gone = [job for job, call in self._removals.items() if call.is_done or (call.is_unknown and job not in left)]
        account(self._pushes, left + gone)
