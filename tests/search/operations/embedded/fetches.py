"""What a replica meets while it fetches a snapshot onto its own log: a half-full disk, crashes and power cuts."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import trio

from epaxos.engine.log.fetched import MERGED_SINCE
from epaxos.engine.snapshot.history_offer import CHOICE_US
from epaxos.engine.snapshot.snapshots import OLDEST, is_history
from epaxos.runtime.nursery import bare_nursery
from epaxos.storage.interface import WriteBatch
from tests.search.operations.embedded.life import Life, driver_of, handle_of
from tests.search.operations.embedded.positions import may_lack_entries
from tests.search.operations.hosts import Host

WRITE_BYTES: Final = 10_000
"""The size of the commands that fill a log. A few of them outweigh all other records of a disk."""
USED_SHARES: Final = (0.3, 0.7)
"""The least and the most that a half-full disk has in use."""


async def fill_the_log(life: Life, checkpoints: int) -> None:
    """Write a few commands before each of so many checkpoints."""
    for _ in range(checkpoints):
        host = life.rng.choice([host for host in life.voters if host not in life.away])
        for _ in range(3):
            await life.at(host, partial(life.write, size_bytes=life.rng.choice([0, WRITE_BYTES])), 5)
        await life.at(host, lambda replica: replica.snapshot(fresh=True), 5)


def fill_half(life: Life, host: Host) -> None:
    """Let the records that a host has now take about half of its disk.

    Before `finish-upgrade`, or across a gap that a limit has left, a fetch replaces the log by as much as fits. So the
    disk of such a host stays large.
    """
    driver = driver_of(handle_of(host))
    if driver is not None and driver.cluster_version >= MERGED_SINCE and not may_lack_entries(life):
        host.capacity_bytes = round(driver.store.used_bytes / life.rng.uniform(*USED_SHARES))
        life.tell(f"{host} has {driver.store.used_bytes} bytes on a disk of {host.capacity_bytes}")


async def await_return(life: Life, host: Host) -> None:
    """Start a host. If its disk is half full, enlarge that only once the replica has had the time to take any offer."""
    await life.repair([])
    if host.capacity_bytes is not None:
        life.troubled_s = max(life.troubled_s, trio.current_time() + CHOICE_US / 1e6 + 3)
        while trio.current_time() < life.troubled_s:
            await trio.sleep(0.5)
            await life.repair([])
        life.tell(f"{host} gets a large disk")
        host.capacity_bytes = None


@asynccontextmanager
async def crashing(life: Life, fetcher: Host, victims: Sequence[Host]) -> AsyncIterator[None]:
    """Within the block, stop the fetcher or other victims a few times, soon after it has written fetched entries."""
    rng = life.rng
    share = rng.choice([0.02, 0.2, 0.6])
    has_written = trio.Event()

    def on_write(batch: WriteBatch) -> None:
        keys = [key for key, _ in batch.puts if is_history(key)]
        if keys and life.noise.random() < (0.5 if OLDEST in keys else share):
            has_written.set()

    async def crash() -> None:
        nonlocal has_written
        for _ in range(rng.choice([0, 1, 1, 3])):
            await has_written.wait()
            await trio.sleep(rng.choice([0, 1, 2, 4]) * rng.random() * fetcher.drive.sync_us / 1e6)
            life.tell(f"{fetcher} is in the middle of a fetch")
            life.troubled_s = max(life.troubled_s, trio.current_time())
            await life.stop(*rng.choice([[fetcher]] * 4 + [[rng.choice(victims)], victims]), cut_share=0.75)
            has_written = trio.Event()

    fetcher.on_write = on_write
    async with bare_nursery() as nursery:
        nursery.start_soon(crash)
        yield
        nursery.cancel_scope.cancel()
    fetcher.on_write = None
