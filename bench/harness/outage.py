"""A cluster under an open load while two replicas are killed with `kill -9` in turn and come back.

The script is the same for every protocol: a quiet phase; one site dead; back; the leader dead, or another site if the
protocol has none; back. All phases have the same length.
"""

import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from typing import Final

import trio

from epaxos.bench.harness.cell import READY_WITHIN_S, CellError, prepare
from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from epaxos.bench.harness.timeline import OTHER, SHARED, Answer, Outage
from epaxos.bench.load import closed_loop, open_loop, schedule as load
from epaxos.bench.load.closed_loop import Closed, ClosedLoad
from epaxos.bench.load.resp import ConnectionLost, ErrorReply
from epaxos.bench.load.schedule import Arrival
from epaxos.bench.load.tally import Tally, percentile
from epaxos.bench.load.workload import HOT_KEY
from epaxos.topology import Matrix

WARMUP_S: Final = 3.0
PHASES: Final = 5
LANES: Final = 192
"""The number of connections at each site, and so of commands in flight during an outage. Further commands leave late,
which counts in their latency."""
_START_IN_S: Final = 1.0
"""The time for opening connections before the first command is due."""
_POLL_S: Final = 0.05
FIRST_CLIENTS: Final = 3
"""The number of clients at each site in the first step of the search for the capacity. It doubles in each step, up to
`LANES`."""
SLOWED: Final = 1.5
"""The ratio of the median latency to that with `FIRST_CLIENTS` above which a cluster is beyond its capacity."""
_CAPACITY_WARMUP_S: Final = 1.0
_CAPACITY_S: Final = 2.0

Progress = Callable[[str], None]


@dataclass(frozen=True, kw_only=True)
class Script:
    """The plan of a run. Times are in microseconds from the end of the warm-up."""

    victims: tuple[str, str]
    phase_us: int
    rate_per_s: float
    """The commands a second at each site."""
    shared: float
    """The share of the commands on the key that all sites write."""
    seed: int

    @property
    def until_us(self) -> int:
        """The end of the run."""
        return PHASES * self.phase_us

    def kills(self) -> tuple[tuple[str, int, int, int], ...]:
        """(site, time of its death, time of its restart, end of the phase after it)."""
        return tuple(
            (site, (2 * at + 1) * self.phase_us, (2 * at + 2) * self.phase_us, (2 * at + 3) * self.phase_us)
            for at, site in enumerate(self.victims)
        )

    def shape(self) -> load.Shape:
        """Return the load of a site, with its warm-up."""
        return load.Shape(
            clients=1,
            rate_per_s=self.rate_per_s,
            duration_s=WARMUP_S + self.until_us / 1e6,
            even=True,
            hot_share=self.shared,
            hot_key=HOT_KEY.encode(),
            lanes=LANES,
        )

    def plan(self, site: str) -> list[list[Arrival]]:
        """Return the commands of a site. Their times count from the beginning of the warm-up."""
        return load.draw(self.shape(), site, str(self.seed))


@dataclass(kw_only=True)
class Record:
    """The outcome of a run. Times are as in `Script`."""

    leader: str | None
    outages: list[Outage] = field(default_factory=list)
    answers: dict[tuple[str, str], list[Answer]] = field(default_factory=dict)
    due: dict[tuple[str, str], list[int]] = field(default_factory=dict)
    reasons: dict[str, dict[str, int]] = field(default_factory=dict)
    """Site -> error text -> number of commands."""
    lag_p99_us: int | None = None
    """The delay of the load generator itself, or None in virtual time."""
    longest_sync_us: int | None = None
    """The longest sync of any disk, or None in virtual time. While the disks of a quorum sync, no replica answers."""

    def add_due(self, site: str, plan: Sequence[Sequence[Arrival]]) -> None:
        """Enter the intended send times of a site's commands."""
        for arrival in (each for client in plan for each in client):
            due_us = arrival.at_us - round(WARMUP_S * 1e6)
            self.due.setdefault((site, SHARED if arrival.hot else OTHER), []).append(due_us)


async def run(spec: ClusterSpec, matrix: Matrix, script: Script, progress: Progress) -> Record:
    """Start a cluster, load it, kill replicas by the script, and stop it. No process of it is left afterwards.

    Raises ClusterError if a replica ends by itself or does not come back, or if the leader is not the chosen one.
    Raises CellError if the links are not those of the matrix.
    """
    progress("starting")
    async with local_cluster(spec) as cluster:
        await prepare(cluster, matrix, progress)
        record = await _loaded(cluster, matrix, script, progress)
        progress("stopping")
    return record


async def _loaded(cluster: LocalCluster, matrix: Matrix, script: Script, progress: Progress) -> Record:
    record = Record(leader=cluster.spec.leader)
    tallies = {site: Tally() for site in matrix.sites}
    places = []
    for site, tally in tallies.items():
        plan = script.plan(site)
        record.add_due(site, plan)
        places.append(open_loop.Site(partial(cluster.socket_to, site), plan, tally))
    start_s = trio.current_time() + _START_IN_S
    zero_s = start_s + WARMUP_S
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(open_loop.run, places, script.shape(), start_s=start_s))
        for site, killed_us, restarted_us, until_us in script.kills():
            progress(f"load; {site} dies next")
            await trio.sleep_until(zero_s + killed_us / 1e6)
            outage = Outage(
                site=site, killed_us=killed_us, restarted_us=restarted_us, serving_us=until_us, until_us=until_us
            )
            record.outages.append(await _outage(cluster, outage, zero_s, progress))
        await trio.sleep_until(zero_s + script.until_us / 1e6)
        progress("waiting for the last replies")
    cluster.check()
    for site, tally in tallies.items():
        _enter(record, site, tally)
    disks = [(await cluster.status(site))["disk"] for site in matrix.sites]
    record.longest_sync_us = max(disk["sync_us_max"] for disk in disks)
    record.lag_p99_us = percentile(sorted(lag for tally in tallies.values() for lag in tally.lag_us), 0.99)
    return record


async def _outage(cluster: LocalCluster, planned: Outage, zero_s: float, progress: Progress) -> Outage:
    """Kill a replica, restart it as planned, and wait until it serves. Return the outage with the actual times."""

    def now_us() -> int:
        return round((trio.current_time() - zero_s) * 1e6)

    site = planned.site
    killed_us = now_us()
    await cluster.kill(site)
    progress(f"load; {site} is dead")
    await trio.sleep_until(zero_s + planned.restarted_us / 1e6)
    restarted_us, restarted_s = now_us(), time.time()
    await cluster.launch(site)
    progress(f"load; {site} comes back")
    await _serves(cluster, site)
    serving_us = now_us()
    ups_s = (
        datetime.fromisoformat(each["time"]).timestamp() for each in cluster.events(site) if each["event"] == "peer_up"
    )
    linked_us = next((restarted_us + round((s - restarted_s) * 1e6) for s in ups_s if s >= restarted_s), None)
    return replace(planned, killed_us=killed_us, restarted_us=restarted_us, linked_us=linked_us, serving_us=serving_us)


async def _serves(cluster: LocalCluster, site: str) -> None:
    """Wait until a client at that site gets an answer. Raises ClusterError, and CellError at the limit."""
    with trio.move_on_after(READY_WITHIN_S):
        while True:
            cluster.check()
            with suppress(OSError, ConnectionLost, ErrorReply):
                await cluster.ask(site, "SET", f"back:{site}", "1")
                return
            await trio.sleep(_POLL_S)
    raise CellError(f"{site} answered no command within {READY_WITHIN_S:g} s of its restart")


def _enter(record: Record, site: str, tally: Tally) -> None:
    """Enter the acknowledged commands of one site, and the errors of the others."""
    kinds = ((OTHER, tally.cold_due_us, tally.cold_us), (SHARED, tally.hot_due_us, tally.hot_us))
    for kind, due_us, took_us in kinds:
        record.answers[site, kind] = [
            Answer(due - round(WARMUP_S * 1e6), took) for due, took in zip(due_us, took_us, strict=True)
        ]
    record.reasons[site] = dict(tally.reasons)


# ------------------------------------------------------------------------------------------------------------- capacity


async def capacity(spec: ClusterSpec, shared: float, progress: Progress) -> float:
    """Return the commands a second at each site that a cluster takes before they queue for this machine's CPUs.

    `shared` is the share of them on one key. Raises ClusterError."""
    async with local_cluster(spec) as cluster:
        await cluster.wait_ready(within_s=READY_WITHIN_S)
        connects = [partial(cluster.socket_to, name) for name in spec.names]

        async def run(clients: int) -> Closed:
            progress(f"measuring the capacity with {clients} closed-loop clients a site")
            full = ClosedLoad(
                clients=clients * len(connects), seconds=_CAPACITY_S, warmup_s=_CAPACITY_WARMUP_S, hot_share=shared
            )
            closed = await trio.to_thread.run_sync(partial(closed_loop.run, connects, full))
            cluster.check()
            return closed

        return (await before_they_queue(run)).per_s / len(spec.names)


async def before_they_queue(run: Callable[[int], Awaitable[Closed]]) -> Closed:
    """Return the last result before the median latency exceeds `SLOWED` times that of the first one.

    `run` takes the number of closed-loop clients at each site, which doubles from call to call."""
    clients = FIRST_CLIENTS
    found = few = await run(clients)
    while (clients := 2 * clients) <= LANES and not _slowed(closed := await run(clients), few):
        found = closed
    return found


def _slowed(closed: Closed, few: Closed) -> bool:
    many_us, few_us = (percentile(sorted(each.took_us), 0.5) for each in (closed, few))
    return many_us is None or few_us is None or many_us > SLOWED * few_us
