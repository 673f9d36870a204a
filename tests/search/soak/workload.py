"""The native clients of a soak. Those of a site reach other sites over the same links as its replica."""

import math
from collections import Counter, defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from random import Random
from typing import Any, Final

import trio

from epaxos.bench.harness.cluster import LocalCluster
from epaxos.client import Client, ResponseError
from epaxos.errors import LockLost, Rejected, Unknown
from epaxos.node.config import Config
from epaxos.testing.checkers.record import Outcome
from epaxos.testing.client_history import Action, History, Load
from tests.search.soak.data import TYPES, Block, CheckFailed, Collection, Execute, Fence, blocks_of
from tests.search.soak.options import MB, SoakOptions

IN_FLIGHT: Final = 8
"""The commands in flight at each site while blocks are written or read in bulk."""
BULK_SHARE: Final = 0.4
"""The share of one link's bandwidth that bulk writes take, at all sites together."""
BULK_WITHIN_S: Final = 120.0
BURST_VALUES: Final = 128
BURST_VALUE_BYTES_MAX: Final = 800_000
BURST_TTL_MS: Final = 1_000
READ_SHARE: Final = 0.25
TICK_S: Final = 0.1
SHARED: Final = "shared:"
"""The prefix of the keys that all sites contend for."""


class Workload:
    """All clients, and what they know about the data."""

    def __init__(self, cluster: LocalCluster, options: SoakOptions) -> None:
        self._cluster = cluster
        self._options = options
        self.counts = Counter(dict.fromkeys(("answered", "rejected", "unknown", "locks", "locks_lost"), 0))
        self.written_bytes = 0
        """The bytes of all acknowledged writes of blocks."""
        self.history = History()
        self.waiting_since_s = dict.fromkeys(options.sites, math.inf)
        """Site -> the send time of its first command on shared keys since the last answer, or infinity."""
        self.served_s = dict.fromkeys(options.sites, -math.inf)
        """Site -> the send time of its last acknowledged command on shared keys."""
        self.longest_s = defaultdict[str, float](float)
        """Site -> the longest time that one of its commands has taken."""
        self._shared = Load(self._rng("shared"), readers=len(options.sites), prefix=SHARED)
        self._fence = Fence()
        self._collections = {site: [Collection(kind, site) for kind in TYPES] for site in options.sites}
        self.blocks = blocks_of(round(options.state_mb * MB), self._rng("blocks"))
        # A quarter is written only once: overwriting would repair what a snapshot has lost.
        self._idle = deque(self.blocks[len(self.blocks) // 4 :])
        self._stopping = trio.Event()

    def _rng(self, purpose: str) -> Random:
        return Random(f"{self._options.seed}/{purpose}")

    @asynccontextmanager
    async def _client(self, site: str) -> AsyncIterator[Execute]:
        """Open a client with default settings, and count the outcomes of its commands."""

        async def execute(*arguments: Any) -> Any:
            sent_s = trio.current_time()
            try:
                reply = await client.execute(*arguments)
            except (Rejected, Unknown) as error:
                self.counts["rejected" if isinstance(error, Rejected) else "unknown"] += 1
                raise
            except ResponseError as error:
                raise CheckFailed(f"data: {arguments[:2]} at {site} got the reply {error}") from error
            finally:
                self.longest_s[site] = max(self.longest_s[site], trio.current_time() - sent_s)
            self.counts["answered"] += 1
            return reply

        async with Client(self._cluster.config_at(site), site) as client:
            yield execute

    # -- the steady load

    async def run(self) -> None:
        """Run the clients of all sites until `stop`. Raises CheckFailed, in an exception group."""
        async with trio.open_nursery() as lockers:
            async with trio.open_nursery() as nursery:
                for site in self._options.sites:
                    lockers.start_soon(self._lock, site, self._rng(f"lock/{site}"))
                    for client in (self._share, self._collect, self._overwrite):
                        nursery.start_soon(client, site, self._rng(f"{client.__name__}/{site}"))
            lockers.cancel_scope.cancel()

    def stop(self) -> None:
        """Let `run` return when the commands in flight have their outcomes."""
        self._stopping.set()

    async def _pause(self, seconds: float) -> bool:
        """Wait for a time. Return False, at once, after `stop`."""
        with trio.move_on_after(seconds):
            await self._stopping.wait()
        return not self._stopping.is_set()

    async def _share(self, site: str, rng: Random) -> None:
        """Read and write the keys that all sites contend for, and record the history."""
        async with self._client(site) as execute:
            while await self._pause(rng.expovariate(self._options.rate_per_s)):
                sent_s = trio.current_time()
                self.waiting_since_s[site] = min(self.waiting_since_s[site], sent_s)
                if await self.history.call(f"client at {site}", self._shared.next(), execute) is Outcome.DONE:
                    self.served_s[site], self.waiting_since_s[site] = sent_s, math.inf

    async def _collect(self, site: str, rng: Random) -> None:
        """Change and check the site's collections, and write keys that expire."""
        async with self._client(site) as execute:
            while await self._pause(rng.expovariate(self._options.rate_per_s)):
                collection = rng.choice(self._collections[site])
                with suppress(Rejected, Unknown):
                    await collection.write(execute, rng)
                    if rng.random() < READ_SHARE:
                        await collection.check(execute, site)
                        await execute("SET", f"ttl:{rng.randrange(100)}", site, "PX", rng.randint(1, 20_000))

    async def _overwrite(self, site: str, rng: Random) -> None:
        """Check and overwrite blocks at the site's share of the write rate."""
        bytes_per_s = self._options.write_mb_per_s * MB / len(self._options.sites)
        due_s = trio.current_time()
        async with self._client(site) as execute:
            while await self._pause(max(TICK_S, due_s - trio.current_time())):
                if self._idle:
                    block = self._idle.popleft()
                    due_s = trio.current_time() + block.size_bytes / bytes_per_s
                    with suppress(Rejected, Unknown):
                        if rng.random() < READ_SHARE:
                            await block.check(execute, site)
                        await block.write(execute)
                        self.written_bytes += block.size_bytes
                    self._idle.append(block)

    async def _lock(self, site: str, rng: Random) -> None:
        """Compete for one lock. Some holds are long enough to need a renewal."""
        pause_s = 0.0
        async with Client(self._cluster.config_at(site), site) as client:
            while await self._pause(pause_s):
                pause_s = rng.random()
                try:
                    async with client.lock("lock", holder=site) as held:
                        held.check()
                        self._fence.enter(held.token, site)
                        self.counts["locks"] += 1
                        for _ in range(rng.choice((1, 5, 10, 60))):
                            await trio.sleep(TICK_S)
                            held.check()
                            self._fence.use(held.token, site)
                except* LockLost:
                    self.counts["locks_lost"] += 1
                except* Rejected, Unknown:
                    pass

    # -- bulk writes

    async def fill(self) -> None:
        """Write every block once."""
        await self._bulk(self._cluster.launched, deque(self.blocks), math.inf, lambda block: None)

    async def flood(self, sites: Sequence[str], size_bytes: int) -> None:
        """Overwrite blocks from these sites until about this many bytes are acknowledged."""
        until_bytes = self.written_bytes + size_bytes
        while self.written_bytes < until_bytes:  # other clients may have taken all blocks of a small state
            await self._bulk(sites, self._idle, until_bytes, self._idle.append)

    async def burst(self, site: str, size_bytes: int) -> None:
        """Write this many bytes at one site, in many values at once. Return when all have an outcome."""
        value = self._rng("burst").randbytes(min(size_bytes // BURST_VALUES, BURST_VALUE_BYTES_MAX))

        async def write(execute: Execute, number: int) -> None:
            with suppress(Rejected, Unknown):
                await execute("SET", f"burst:{number}", value, "PX", BURST_TTL_MS)
                self.written_bytes += len(value)

        async with self._client(site) as execute, trio.open_nursery() as nursery:
            for number in range(BURST_VALUES):
                nursery.start_soon(write, execute, number)

    async def _bulk(
        self, sites: Sequence[str], blocks: deque[Block], until_bytes: float, done: Callable[[Block], None]
    ) -> None:
        due_s = trio.current_time()

        async def write(execute: Execute) -> None:
            nonlocal due_s
            while blocks and self.written_bytes < until_bytes:
                block = blocks.popleft()
                due_s = max(due_s, trio.current_time())
                due_s += block.size_bytes / (BULK_SHARE * self._options.link_bytes_per_s)
                await trio.sleep_until(due_s)
                try:
                    with trio.fail_after(BULK_WITHIN_S):
                        await _until_acknowledged(block, execute)
                except trio.TooSlowError:
                    raise CheckFailed(f"availability: a bulk write took more than {BULK_WITHIN_S:g} s") from None
                self.written_bytes += block.size_bytes
                done(block)

        async def at(site: str) -> None:
            async with self._client(site) as execute, trio.open_nursery() as writers:
                for _ in range(IN_FLIGHT):
                    writers.start_soon(write, execute)

        async with trio.open_nursery() as nursery:
            for site in sites:
                nursery.start_soon(at, site)

    # -- the end

    async def read_back(self, site: str) -> None:
        """Read all data from the replica of one site. Raises CheckFailed, Rejected and Unknown, in a group."""

        async def survey(action: Action, execute: Execute, site: str) -> None:
            with self.history.recording(f"reader at {site}", action) as entry:
                entry.done(await execute(*action.words))

        async def read(checks: Iterator[Execute]) -> None:
            for check in checks:
                await check(client.execute, site)

        checks: list[Execute] = [partial(survey, action) for action in self._shared.survey()]
        checks += [each.check for collections in self._collections.values() for each in collections]
        checks += [block.check for block in self.blocks]
        left = iter(checks)
        config = Config.load(self._cluster.config_at(site)).only(site)
        async with Client(config) as client, trio.open_nursery() as nursery:
            for _ in range(IN_FLIGHT):
                nursery.start_soon(read, left)


async def _until_acknowledged(block: Block, execute: Execute) -> None:
    while True:
        with suppress(Rejected, Unknown):
            return await block.write(execute)
        await trio.sleep(TICK_S)
