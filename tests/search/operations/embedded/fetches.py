"""What a replica meets while it fetches a snapshot onto its own log: a half-full disk, power cuts and damage."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import trio

from epaxos.engine.apply.applied_log import APPLIED, scc_key
from epaxos.engine.log.gaps import GAPS, GAPS_SINCE, gap_scc
from epaxos.engine.snapshot.history_offer import CHOICE_US
from epaxos.engine.snapshot.snapshots import MANIFESTS, OLDEST, is_history, read_manifests
from epaxos.runtime.nursery import bare_nursery
from epaxos.storage.damage import scan_keys
from epaxos.storage.interface import WriteBatch
from tests.search.operations.embedded.life import Life, driver_of, handle_of
from tests.search.operations.embedded.positions import may_lack_entries
from tests.search.operations.hosts import Host
from tests.search.operations.ledger import demand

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

    Where a limit has deleted what the host lacks, a fetch replaces its log by as much as fits. So the disk of such a
    host stays large.
    """
    driver = driver_of(handle_of(host))
    if driver is not None and not may_lack_entries(life):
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
    """Within the block, stop the fetcher or other victims a few times, soon after it has written fetched entries.

    A few records that the fetch writes may be damaged until the end of the block, or one of the fetcher's old records.
    """
    rng = life.rng
    share = rng.choice([0.02, 0.2, 0.6])
    has_written = trio.Event()
    flaws = [life.accidents.choice(FLAWS) for _ in range(life.accidents.choice([0, 0, 0, 1, 1, 2]))]
    damaged: list[bytes] = []

    def on_write(batch: WriteBatch) -> None:
        keys = [key for key, _ in batch.puts if is_history(key) or key.startswith(GAPS)]
        installs = any(key == OLDEST or key.startswith(GAPS) for key in keys)
        if any(key.startswith(GAPS) for key in keys):
            life.tell(f"{fetcher} fills a gap")
            demand(fetcher.identity["schema"] >= GAPS_SINCE, f"the last release could open a gap: at {fetcher}")
        if keys and life.noise.random() < (0.5 if installs else share):
            has_written.set()
        if keys and flaws and (found := flaws[-1](fetcher, batch)) and (installs or life.accidents.random() < 0.3):
            flaws.pop()
            damaged.append(key := life.accidents.choice(found))
            life.tell(f"damaged record in a fetch at {fetcher}: {key!r}")
            life.was_damaged = True
            fetcher.rotten.add(key)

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
    fetcher.rotten.difference_update(damaged)
    if damaged:
        await life.stop(fetcher)
        await life.must_serve()


def _pages(fetcher: Host, batch: WriteBatch) -> list[bytes]:
    """Return the keys of the fetched pages in a write."""
    return [key for key, _ in batch.puts if is_history(key) and key != OLDEST]


def _of_a_gap(fetcher: Host, batch: WriteBatch) -> list[bytes]:
    """Return the keys of a gap and of its applied record, if the write installs one."""
    return [each for key, _ in batch.puts if (scc := gap_scc(key)) for each in (key, key, scc_key(APPLIED, scc))]


def _old_records(fetcher: Host, batch: WriteBatch) -> list[bytes]:
    """Return the keys of the fetcher's applied records that no start needs, since its snapshots have them."""
    assert fetcher.replica is not None and fetcher.replica.store is not None
    store = fetcher.replica.store
    manifests = [] if (record := store.get(MANIFESTS)) is None else read_manifests(record)
    end = min((each.positions[-1].sccs for each in manifests), default=0)
    return [key for key, _ in scan_keys(store, scc_key(APPLIED, 1), scc_key(APPLIED, end))]


FLAWS: Final = (_pages, _pages, _of_a_gap, _of_a_gap, _old_records)
"""Each returns the records among which one is damaged."""
