"""Two pools of workers that share a list, and never leave. While every pop has its reply, pops are linearizable."""

from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Final

import trio

from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.calls import NEVER, Call, Words
from tests.search.operations.store.sites import Sites
from tests.search.operations.store.users import plain
from tests.search.operations.store.workload import Role, Workload, jobs_in

HIGH: Final = "jobs:high"
LOW: Final = "jobs:low"


class Priorities(Workload):
    """Producers, workers of both lists and of the second alone, and a client that looks at the first list."""

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._urgent: dict[bytes, Call] = {}
        """The pushes to the first list."""
        self._twins: dict[bytes, bytes] = {}
        """The job that came to the second list in one transaction with each of those."""
        self._pops: list[Call] = []
        self._looks: list[Call] = []
        self._overtaking: list[Call] = []
        """The pops that got what their own pipeline had removed."""
        self._site = sites.rng.randrange(3)
        """That of all workers: only the clients of one replica wait in one queue."""
        self._is_race = sites.rng.random() < 0.5
        """True if the lists are empty, and the workers come just as their jobs do. Otherwise the lists fill."""
        self._pushing = trio.lowlevel.ParkingLot()
        self._pushed = trio.lowlevel.ParkingLot()

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        team: list[Role] = [self._produce, partial(self._work, keys=(HIGH, LOW)), partial(self._work, keys=(LOW,))]
        return [*team * (1 if self._is_race else 2), self._look]

    async def _produce(self, rng: Random) -> None:
        async with plain(self.sites, rng, near=self.sites.hosts[self._site] if self._is_race else None) as user:
            while await self.sites.pause(rng, 0.2 if self._is_race else 0.1):
                keys = [HIGH, LOW] if self._is_race else rng.choice([[HIGH], [LOW], [HIGH, LOW]])
                jobs = {key: self.new_job() for key in keys}
                self._pushing.unpark_all()
                *_, call = await user.send(("MULTI",), *(("LPUSH", *each) for each in jobs.items()), ("EXEC",))
                self._pushed.unpark_all()
                if HIGH in jobs:
                    self._urgent[jobs[HIGH]] = call
                if len(jobs) == 2:
                    self._twins[jobs[HIGH]] = jobs[LOW]

    async def _work(self, rng: Random, keys: Sequence[str]) -> None:
        async with plain(self.sites, rng, near=self.sites.hosts[self._site]) as user:
            user.impatience = user.half_closes = 0
            user.is_ordered = True
            user.loyalty = 0.9
            while await self._await_turn(rng, keys):
                own = b"own%d" % self.sites.unique()
                has_own = not self._is_race and rng.random() < 0.4
                before: list[Words] = [("RPUSH", LOW, own), ("LREM", LOW, 1, own)] if has_own else []
                *_, pop = calls = await user.send(*before, ("BRPOP", *keys, 1))
                self._pops.append(pop)
                if all(call.is_done for call in calls) and pop.reply and pop.reply[1] == own:
                    self._overtaking.append(pop)

    async def _await_turn(self, rng: Random, keys: Sequence[str]) -> bool:
        """As `Sites.pause`. In a race, the worker of both lists comes during a push, and the other right after it."""
        if not self._is_race:
            return await self.sites.pause(rng, 0.1)
        with trio.move_on_after(1):
            await (self._pushing if HIGH in keys else self._pushed).park()
        await trio.sleep(0.05 * rng.random() if HIGH in keys else 0)
        return not self.sites.is_calm

    async def _look(self, rng: Random) -> None:
        async with plain(self.sites, rng) as user:
            while await self.sites.pause(rng, 0.1):
                self._looks.append(await user.call("LRANGE", HIGH, 0, -1))

    async def check(self, store: Caller) -> None:
        """As `Workload.check`. Calls that end after the first pop without a reply may see a push-back."""
        exact_until = min((pop.begun for pop in self._pops if not pop.is_done), default=NEVER)
        for pop in (each for each in self._overtaking if each.ended < exact_until):
            raise Violation(f"a pop overtakes an earlier command of its pipeline: {pop}")
        calls = sorted((each for each in self._looks + self._pops if each.is_done), key=lambda call: call.begun)
        last_seen = {job: call for call in calls for job in jobs_in(call.reply)}
        for call in calls:
            has_popped_high = call.words[0] == "BRPOP" and call.reply and call.reply[0] == HIGH.encode()
            if call.words[1] != HIGH or has_popped_high or call.ended > exact_until:
                continue
            seen = jobs_in(call.reply)
            for job, push in self._urgent.items():
                was_there = push.precedes(call) or self._twins.get(job) in seen
                if was_there and job not in seen and job in last_seen and call.precedes(last_seen[job]):
                    raise Violation(f"a job vanishes and comes back: {job!r}, {call} {last_seen[job]}")
