"""Two pools of workers that share a list, and never leave. While every pop has its reply, pops are linearizable."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Final

from epaxos.testing.operations.ledger import Caller, Violation
from epaxos.testing.operations.store.calls import NEVER, Call, Words
from epaxos.testing.operations.store.sites import Sites
from epaxos.testing.operations.store.users import plain
from epaxos.testing.operations.store.workload import Role, Workload, jobs_in

HIGH: Final = "jobs:high"
LOW: Final = "jobs:low"
_POOLS: Final = ((HIGH, LOW), (HIGH, LOW), (LOW,), (LOW,))


class Priorities(Workload):
    """Producers, workers of both lists and of the second alone, and a client that looks at the first list."""

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._urgent: dict[bytes, Call] = {}
        """The pushes to the first list."""
        self._pops: list[Call] = []
        self._looks: list[Call] = []
        self._overtaking: list[Call] = []
        """The pops that got what their own pipeline had removed."""
        self._site = sites.rng.randrange(3)
        """That of all workers: only the clients of one replica wait in one queue."""
        self._pause_s = sites.rng.choice([0.1, 0.4])
        """That of the producers. The lists are then mostly full, or mostly empty."""

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        return [self._produce] * 2 + [partial(self._work, keys=keys) for keys in _POOLS] + [self._look]

    async def _produce(self, rng: Random) -> None:
        async with plain(self.sites, rng) as user:
            while await self.sites.pause(rng, self._pause_s):
                jobs = {key: self.new_job() for key in rng.choice([[HIGH], [LOW], [HIGH, LOW], [HIGH, LOW]])}
                *_, call = await user.send(("MULTI",), *(("LPUSH", *each) for each in jobs.items()), ("EXEC",))
                if HIGH in jobs:
                    self._urgent[jobs[HIGH]] = call

    async def _work(self, rng: Random, keys: Sequence[str]) -> None:
        async with plain(self.sites, rng, near=self.sites.hosts[self._site]) as user:
            user.impatience = user.half_closes = 0
            user.is_ordered = True
            user.loyalty = 0.9
            while await self.sites.pause(rng, 0.1):
                own = b"own%d" % self.sites.unique()
                before: list[Words] = [("RPUSH", LOW, own), ("LREM", LOW, 1, own)] if rng.random() < 0.4 else []
                *_, pop = calls = await user.send(*before, ("BRPOP", *keys, 1))
                self._pops.append(pop)
                if all(call.is_done for call in calls) and pop.reply and pop.reply[1] == own:
                    self._overtaking.append(pop)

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
                if job in last_seen and job not in seen and push.precedes(call) and call.precedes(last_seen[job]):
                    raise Violation(f"a job vanishes and comes back: {job!r}, {call} {last_seen[job]}")
