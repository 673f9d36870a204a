"""Blocking pops. Each job is sent to one client or stays, unless the manual names a cause for its loss.

A job counts as delivered once the replica has handed its whole reply to the system. Only a tap on the connection can
tell that allowed loss, of a client that leaves just then, from a push-back that was forgotten.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Final

import hiredis
import trio

from epaxos.client.link import encode
from tests.search.operations.connection import Socket
from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.calls import Call, Words
from tests.search.operations.store.sites import Moment, Sites, held_commands
from tests.search.operations.store.users import ENDED, Plain, User, anyone, native
from tests.search.operations.store.workload import TIMEOUTS_S, Role, Workload, jobs_in, missing, read_at_once

FIRST: Final = "queue:a"
SECOND: Final = "queue:b"
SORTED: Final = "queue:sorted"
COUNT_MAX: Final = 3
"""The most jobs that one pop takes."""
WAKE_S: Final = 8
"""How long a client may stay blocked beside a job, in a cluster that was just repaired."""
_TIMEOUT: Final = "TIMEOUT"
_POPS: Final[tuple[Words, ...]] = (
    ("BRPOP", FIRST, _TIMEOUT),
    ("BLPOP", FIRST, SECOND, _TIMEOUT),
    ("BRPOP", SECOND, FIRST, _TIMEOUT),
    ("BLMPOP", _TIMEOUT, 2, FIRST, SECOND, "RIGHT", "COUNT", COUNT_MAX),
    ("BZPOPMIN", SORTED, _TIMEOUT),
)


class Queues(Workload):
    """Producers, workers that come and go, and a client that polls with retries."""

    moments = (Moment.POP, Moment.REPLY)

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._pushes: dict[bytes, Call] = {}
        self._sent: list[bytes] = []
        self._polls: list[Call] = []
        self._busy: dict[User, int] = {}
        """The workers in a pipeline, each with the place of that pipeline among its calls."""
        self._is_released = False

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        return [self._produce] * 2 + [self._work] * self.sites.rng.choice([2, 3, 5]) + [self._poll]

    def _tap(self, server_end: Socket) -> Callable[[bytes], None]:
        reader = hiredis.Reader(notEnoughData=...)

        def on_reply(data: bytes) -> None:
            reader.feed(data)
            while (reply := reader.gets()) is not ...:
                self._sent += (jobs := jobs_in(reply))
                if jobs and server_end.has_read_end and not server_end.is_backed_up:
                    raise Violation(f"a job goes to a client that was seen to leave: {jobs[0]!r}")

        return on_reply

    async def _produce(self, rng: Random) -> None:
        async with anyone(self.sites, rng) as user:
            while await self.sites.pause(rng):
                jobs = [self.new_job() for _ in range(rng.choice([1, 1, 3]))]
                key = rng.choice([FIRST, FIRST, SECOND, SORTED])
                self._pushes |= dict.fromkeys(jobs, await user.call(*_push(key, jobs)))

    async def _work(self, rng: Random) -> None:
        pops = rng.sample(_POPS, 2)

        def pop() -> Words:
            return tuple(rng.choice(TIMEOUTS_S) if word == _TIMEOUT else word for word in rng.choice(pops))

        async with anyone(self.sites, rng, self._tap, retry_ms=0) as user:
            while await self.sites.pause(rng, 0.15):
                if isinstance(user, Plain) and self.sites.has_faults and rng.random() < 0.25:
                    await self._get_stuck(user, pop(), rng.choice([0.3, 2]) * (0.5 + rng.random()))
                    continue
                pipelines: list[list[Words]] = [[pop()], [pop(), pop()], [("SET", "queue:busy", 1), pop(), ("PING",)]]
                self._busy[user] = len(user.calls)
                await user.send(*rng.choices(pipelines, [3, 1, 1])[0])
                del self._busy[user]

    async def _get_stuck(self, user: Plain, pop: Words, seconds: float) -> None:
        """Send a pop after a command with a long reply, read nothing, and leave."""
        socket = await user.connect()
        socket.set_window(16)
        with suppress(*ENDED):
            await socket.send_all(encode(("ECHO", "x" * 100)) + encode(pop))
        await trio.sleep(seconds)
        user.close()

    async def _poll(self, rng: Random) -> None:
        async with native(self.sites, rng, retry_ms=60_000) as user:
            user.impatience = 0
            while await self.sites.pause(rng, 1):
                self._polls.append(await user.call("RPOP", FIRST))

    async def release(self, store: Caller) -> None:
        """As `Workload.release`. Before, no client may stay blocked beside a job."""
        if not self._is_released:
            self._is_released = True
            blocked = self._blocked()

            async def all_woke() -> bool:
                keys = {key for call in self._blocked() & blocked for key in {FIRST, SECOND, SORTED} & {*call.words}}
                return not (keys and await store.execute("EXISTS", *sorted(keys)))

            await self.sites.must(all_woke, "a client stays blocked beside a job", WAKE_S)
        for key in FIRST, SECOND, SORTED:
            await store.execute(*_push(key, [b"end%d" % self.sites.unique() for _ in range(30)]))

    def _blocked(self) -> set[Call]:
        """Return the oldest call that each worker waits for."""
        waiting = (
            [call for call in user.calls[at:] if call.ended_s == math.inf and not call.is_given_up]
            for user, at in self._busy.items()
        )
        return {calls[0] for calls in waiting if calls}

    async def check(self, store: Caller) -> None:
        """As `Workload.check`."""
        sites = self.sites

        async def are_back() -> bool:
            return not any(map(held_commands, sites.cluster.voters))

        await trio.sleep(0.1)  # the close of the last worker travels
        await sites.must(are_back, "a job is lost: a voter does not push it back")
        reads = ("LRANGE", FIRST, 0, -1), ("LRANGE", SECOND, 0, -1), ("ZRANGE", SORTED, 0, -1)
        left = jobs_in(await read_at_once(store, *reads))
        lost = missing(self._pushes, left + self._sent + jobs_in([call.reply for call in self._polls]))
        cut_off = [host for host in sites.hosts if host not in sites.cluster.voters and sites.may_be_cut_off(host)]
        commands = sum(map(held_commands, cut_off))
        commands += sum(loss.commands for loss in sites.losses if loss.is_allowed)
        allowed = COUNT_MAX * commands + sum(call.is_unknown for call in self._polls)
        sites.tell(f"{len(lost)} of {len(self._pushes)} jobs are lost, and the faults allow {allowed}")
        if len(lost) > allowed:
            raise Violation(f"a job is lost: {b' '.join(lost).decode()}, of which the faults allow {allowed}")


def _push(key: str, jobs: Sequence[bytes]) -> Words:
    return ("ZADD", key, *(word for job in jobs for word in (b"1", job))) if key == SORTED else ("LPUSH", key, *jobs)
