"""The faults of a soak, and their seeded order. Each is a context manager: the fault lasts as long as its block."""

import itertools
import mmap
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import trio

from epaxos.bench.harness.cluster import LocalCluster
from epaxos.bench.harness.wan import Wan
from epaxos.engine.snapshot.pins import PIN_US
from epaxos.engine.snapshot.schedule import interval_bytes
from epaxos.node.config.limits import LimitsConfig
from epaxos.node.health.scrubber import BYTES_PER_S
from epaxos.protocols.registry import PROTOCOLS
from epaxos.runtime.unix import os
from epaxos.storage.datafile import DATA_FILE
from epaxos.storage.directory import RECORDS
from tests.search.soak.bounds import log_bytes
from tests.search.soak.data import CheckFailed
from tests.search.soak.options import MB, SoakOptions
from tests.search.soak.workload import Workload

SLOWDOWN: Final = 20
EXTRA_DELAY_S: Final = 0.1
NARROW_LOADS: Final = 2.5
"""The rate of the links around a burst or a dip, in bulk loads. A leader's links are then 40 % full."""
DIP_LOADS: Final = 0.1
LOAD_MBIT_PER_S_MIN: Final = 2.0
"""The least that the load counts for, since the other clients and single large values need room too."""
BURST_S: Final = 2.0
DIP_S: Final = 3.0
ABSENCE_EVERY: Final = 3
"""The rounds from one absence to the next. With default limits one takes minutes, and would crowd out the others."""
INTERVALS_MAX: Final = 10
"""The checkpoint intervals that an absence may write beyond the log that the limits retain."""
FLIPS: Final = 16
DAMAGE_TRIES: Final = 5
"""A try finds nothing if all its bits lie in free pages, or in records that are deleted before the scrub comes."""


class Scene(NamedTuple):
    """The parts of a running soak."""

    options: SoakOptions
    cluster: LocalCluster
    wan: Wan
    workload: Workload


class Plan(NamedTuple):
    """One fault to inject."""

    kind: str
    site: str
    others: list[str]
    """All other sites, in random order."""
    seconds: float
    protocol: str
    """Another one than that of the options."""


@asynccontextmanager
async def _freeze(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    with scene.cluster.frozen(plan.site):
        yield


@asynccontextmanager
async def _partition(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    leases = (await scene.cluster.status(plan.site))["local_reads"] if scene.options.local_reads else None
    for link in scene.wan.links_of(plan.site):
        link.cut()
    cut_s = trio.current_time() + (leases["lease_ms"] / 1e3 if leases else 0)  # a holder reads until its lease ends
    yield
    if scene.workload.served_s[plan.site] > cut_s:
        raise CheckFailed(f"isolation: the client at {plan.site} was served without a link to a majority")
    for link in scene.wan.links_of(plan.site):
        link.heal()


@asynccontextmanager
async def _cut(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    link = scene.wan.links[plan.site, plan.others[0]]
    link.cut()
    yield
    link.heal()


@asynccontextmanager
async def _slow(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    for link in scene.wan.links_of(plan.site):
        link.mbit_per_s /= SLOWDOWN
        link.delay_s += EXTRA_DELAY_S
    yield
    for link in scene.wan.links_of(plan.site):
        link.mbit_per_s *= SLOWDOWN
        link.delay_s -= EXTRA_DELAY_S


@asynccontextmanager
async def _burst(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    """Narrow all links, and write at once what they carry in `BURST_S`."""
    async with _narrowed(scene, NARROW_LOADS) as bytes_per_s:
        await scene.workload.burst(plan.site, round(BURST_S * bytes_per_s))
        yield


@asynccontextmanager
async def _dip(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    """Give all links less than the load needs for `DIP_S`, and then little more than it needs."""
    async with _narrowed(scene, DIP_LOADS):
        await trio.sleep(DIP_S)
    async with _narrowed(scene, NARROW_LOADS):
        yield


@asynccontextmanager
async def _narrowed(scene: Scene, loads: float) -> AsyncIterator[float]:
    """Give every link that many times the rate of all bulk writes, at most its own. Yields it, in bytes a second."""
    options = scene.options
    mbit_per_s = min(options.mbit_per_s, loads * max(8 * options.write_mb_per_s, LOAD_MBIT_PER_S_MIN))
    for link in scene.wan.links.values():
        link.mbit_per_s = mbit_per_s
    yield mbit_per_s * MB / 8
    for link in scene.wan.links.values():
        link.mbit_per_s = options.mbit_per_s


@asynccontextmanager
async def _kill(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    await scene.cluster.kill(plan.site)
    yield
    await scene.cluster.launch(plan.site)


@asynccontextmanager
async def _kill_all(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    for site in (plan.site, *plan.others):
        await scene.cluster.kill(site)
    yield
    for site in scene.options.sites:
        await scene.cluster.launch(site)


@asynccontextmanager
async def _absence(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    """Kill a replica, and write until the others have compacted the log that it needs."""
    limits = LimitsConfig(**scene.options.limits)
    grown_bytes = interval_bytes(limits.checkpoint_bytes, round(scene.options.state_mb * MB), are_large=True)

    async def checkpoints(field: str) -> list[int]:
        return [(await scene.cluster.status(site))["checkpoints"][field] for site in plan.others]

    async with _kill(scene, plan):
        yield
        last = max(await checkpoints("executed"))
        most_bytes = max(limits.away_bytes, log_bytes(limits)) + INTERVALS_MAX * grown_bytes
        before_bytes, pinned_until_s = scene.workload.written_bytes, trio.current_time() + 1.5 * PIN_US / 1e6
        while min(await checkpoints("compacted")) <= last:
            if scene.workload.written_bytes - before_bytes < most_bytes:
                await scene.workload.flood(plan.others, grown_bytes // 4)
            elif trio.current_time() < pinned_until_s:  # peers retain the log for a replica that has just fetched
                await trio.sleep(1)
            else:
                raise CheckFailed(f"snapshots: the log was not compacted while {most_bytes // MB} MB were written")


@asynccontextmanager
async def _damage(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    """Damage stored values under a running replica, and kill it after their repair: it must start again."""
    cluster, site = scene.cluster, plan.site
    before = (await cluster.status(site))["scrub"]["repaired"]
    file, rng = cluster.spec.directory / site / RECORDS / DATA_FILE, Random(str(plan))
    for _ in range(DAMAGE_TRIES):
        await trio.to_thread.run_sync(_flip_bits, file, scene.workload.blocks[0].mark, rng)
        await _scrub(scene, site)
        if (await cluster.status(site))["scrub"]["repaired"] > before:
            break
    else:
        raise CheckFailed(f"damage: {site} found none of {DAMAGE_TRIES * FLIPS} flipped bits")
    async with _kill(scene, plan):
        yield


def _flip_bits(file: Path, mark: bytes, rng: Random) -> None:
    """Flip a bit in some copies of `mark`. Only values have it, so the structure of the file stays intact."""
    with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as data:
        for _ in range(FLIPS):
            if (at := data.find(mark, rng.randrange(len(data)))) >= 0:
                os.pwrite(opened.fileno(), bytes([mark[0] ^ 1]), at)


async def _scrub(scene: Scene, site: str) -> None:
    """Wait until a replica has read its whole data file, and has repaired what it found."""
    number = int(await scene.cluster.ask(site, "EPAXOS", "SCRUB"))

    def is_intact(_: str, status: dict[str, Any]) -> bool:
        return bool(status["scrub"]["ended"] >= number and not status["damage"])

    # A scrub that is under way ends first, and the file grows meanwhile.
    within_s = 3 * scene.cluster.disk_bytes(site) / BYTES_PER_S + scene.options.recover_within_s
    await scene.cluster.wait_until(site, is_intact, within_s=within_s, what="scrub and repair its disk")


@asynccontextmanager
async def _replace(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    await scene.cluster.destroy(plan.site)
    yield
    await scene.cluster.launch(plan.site)
    await scene.cluster.administer("members", "replace", plan.site, "--timeout", str(scene.options.recover_within_s))


@asynccontextmanager
async def _remove(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    await scene.cluster.administer("members", "remove", plan.site)
    yield
    await scene.cluster.administer("members", "add", plan.site, "--timeout", str(scene.options.recover_within_s))


@asynccontextmanager
async def _protocol(scene: Scene, plan: Plan) -> AsyncIterator[None]:
    await scene.cluster.administer("protocol", plan.protocol)
    yield
    await scene.cluster.administer("protocol", scene.options.protocol)


class Fault(NamedTuple):
    """A kind of fault."""

    inject: Callable[[Scene, Plan], AbstractAsyncContextManager[None]]
    served: Callable[[Plan], list[str]] = lambda plan: [plan.site, *plan.others]
    """Returns the sites whose clients can still reach a majority."""
    title: str = "{site}"
    needs_snapshot: bool = False


FAULTS: Final = {
    "freeze": Fault(_freeze),
    "partition": Fault(_partition, served=lambda plan: plan.others),
    "cut": Fault(_cut, title="{site} to {others[0]}"),
    "slow": Fault(_slow),
    "burst": Fault(_burst),
    "dip": Fault(_dip, title="all links"),
    "kill": Fault(_kill),
    "kill-all": Fault(_kill_all, served=lambda plan: [], title="{site} first"),
    "absence": Fault(_absence, needs_snapshot=True),
    "damage": Fault(_damage),
    "replace": Fault(_replace),
    "remove": Fault(_remove),
    "protocol": Fault(_protocol, title="{protocol}"),
}


def schedule(options: SoakOptions) -> Iterator[Plan]:
    """Yield faults without end, in shuffled rounds. The first round has every chosen kind."""
    rng = Random(f"{options.seed}/faults")
    protocols = [each for each in PROTOCOLS if each != options.protocol]
    for round_ in itertools.count():
        for kind in rng.sample(options.faults, len(options.faults)):
            site, *others = rng.sample(options.sites, len(options.sites))
            if round_ % ABSENCE_EVERY == 0 or not FAULTS[kind].needs_snapshot:
                yield Plan(kind, site, others, options.fault_s * rng.uniform(0.1, 1), rng.choice(protocols))
