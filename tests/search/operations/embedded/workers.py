"""A worker, which has no replica: it writes many items at once through `connect`, and follows the log meanwhile."""

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio

import epaxos
from tests.search.operations.embedded.life import Life
from tests.search.operations.embedded.lists import KEYS
from tests.search.operations.embedded.positions import may_lack_entries
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import demand

WRITES: Final = (6, 20, 40)
"""The numbers of writes that a worker makes at once. From the fifth on, they share a request."""
TIMEOUTS_S: Final = (2, 8, 30)
"""The values of a worker's `timeout_s`: below and above that of a replica's attempt."""


class _Follower:
    """Follows one key of a plain log, or all calls of an object, through a worker's handle."""

    def __init__(self, life: Life, worker: Any) -> None:
        self._life = life
        self._worker = worker
        self.key = life.rng.choice(KEYS)
        self.items: list[str] = []
        """The items of the key, in the order of their first arrival."""
        self.has_gap = False
        self._may_repeat = False
        self._position = ""

    async def begin(self) -> object:
        """Take the position for "from now on". Return True, or the error."""
        try:
            if self._life.machine:
                self._position = await epaxos.replica_of(self._worker).position()
            else:
                self._position = await self._worker.position(key=self.key.encode())
        except epaxos.Rejected as error:
            return error
        return True

    async def run(self) -> None:
        """Follow until cancelled, as the manual's loop does."""
        while True:
            try:
                async for item, position in self._arrivals():
                    self._position = position
                    demand(self._may_repeat or item not in self.items, f"a worker gets an entry twice: {item}")
                    if item[0] == self.key and item not in self.items:
                        self.items.append(item)
            except epaxos.LogTruncated as error:
                demand(error.only_repeats or may_lack_entries(self._life), f"a worker loses its place: {error.cause}")
                self.has_gap |= not error.only_repeats
                self._may_repeat = True
                self._position = error.first
            except epaxos.Rejected:
                await trio.sleep(0.25)

    async def _arrivals(self) -> AsyncIterator[tuple[str, str]]:
        if self._life.machine:
            async for call in epaxos.follow(self._worker, after=self._position):
                yield call.arguments["item"], call.position
        else:
            async for entry in self._worker.log(self._position, key=self.key.encode()):
                yield self._life.journal.item_of(entry), entry.position


async def _strike(life: Life, near: Host, fault: str) -> None:
    """Stop the worker's replica, or all of that replica's peers, while the writes are on their way."""
    await trio.sleep(life.rng.choice([0.001, 0.004, 0.02, 0.1]))
    life.troubled_s = max(life.troubled_s, trio.current_time())
    if fault == "its replica":
        await life.stop(near)
    elif fault == "the quorum":
        await life.stop(*(host for host in life.voters if host is not near), cut_share=1)


async def serve_a_worker(life: Life) -> None:
    """Let a worker write and follow through a fault. It must get the items that it wrote, in the replicas' order."""

    async def write() -> None:
        with suppress(epaxos.Rejected, epaxos.Unknown):
            await life.write_at_worker(worker)

    async def has_all() -> object:
        return follower.has_gap or due <= {*follower.items} or f"it lacks {sorted(due - {*follower.items})}"

    await life.must_serve()
    near = life.rng.choice(life.voters)
    fault = life.rng.choice(["nothing", "its replica", "the quorum", "the quorum"])
    life.tell(f"a worker at {near} loses {fault}")
    config = epaxos.Config.parse(life.config(life.voters, life.cluster.id))
    connecting: Any = epaxos.connect(
        life.machine or epaxos.PlainLog, config, near.name, timeout_s=life.rng.choice(TIMEOUTS_S)
    )
    async with connecting as worker, trio.open_nursery() as nursery:
        follower = _Follower(life, worker)
        await life.until(follower.begin, "a worker gets no position")
        earlier = set(life.journal.sent)
        nursery.start_soon(follower.run)
        await write()  # opens the session
        async with trio.open_nursery() as writing:
            for _ in range(life.rng.choice(WRITES)):
                writing.start_soon(write)
            await _strike(life, near, fault)
        if fault == "the quorum" and len(life.voters) >= 3:  # the peers go on without the commands that only it has
            await life.stop(near, cut_share=1)
            await life.must_serve(near)
            for key in KEYS:
                other = life.rng.choice([host for host in life.voters if host is not near])
                await life.until(partial(life.at, other, partial(life.read, key=key)), "a site does not read", near)
        await life.must_serve()
        due = life.journal.due(follower.key).keys() - earlier
        await life.until(has_all, "a worker's follower is stuck")
        nursery.cancel_scope.cancel()
    await _check_order(life, follower, earlier)


async def _check_order(life: Life, follower: _Follower, earlier: set[str]) -> None:
    """The `earlier` items were sent before the follower began. An offer to repeat may bring them at any time."""

    async def is_in_order(replica: epaxos.Replica) -> bool:
        items = [item for item, _ in await life.listing(replica, follower.key) if item in followed]
        demand(items == followed or follower.has_gap, f"a worker gets {followed}, and not {items}")
        return True

    followed = [item for item in follower.items if item not in earlier]
    await life.until(partial(life.at, life.voters[0], is_in_order), "a site does not read")
