"""One cell of a comparison: a cluster on the links of a matrix, under an open load at every site.

A cell starts the replicas, checks the links, warms up, loads, reads the status of every replica, and stops them. The
demo is one cell and `compare` is many. No process is left, whatever ends the cell.
"""

import socket
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from operator import sub
from statistics import fmean, median_low
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import trio

from epaxos.bench.harness import processors, sites
from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from epaxos.bench.harness.sites import Measured, SiteResult
from epaxos.bench.load import open_loop, pipelined, schedule as load
from epaxos.bench.load.placement import Placement
from epaxos.bench.load.settling import Settling, fixed_quorum_within_us
from epaxos.bench.load.tally import Tally
from epaxos.bench.load.workload import HOT_KEY, CellLoad, Schedule, lead_us
from epaxos.engine.submission import Limits
from epaxos.errors import EpaxosError
from epaxos.node.observe.health import why_not_ready
from epaxos.protocols.registry import spec_of
from epaxos.runtime import system
from epaxos.runtime.nursery import bare_nursery
from epaxos.topology import bounds

if TYPE_CHECKING:
    from epaxos.topology import Matrix
    from epaxos.topology.lab import Lab

READY_WITHIN_S: Final = 120.0
"""The time limit for the start of all replicas."""

LINKS_FOR_S: Final = 3.0
LINKS_WITHIN_S: Final = 15.0
"""The time limit for links with the round trips of the matrix. They are watched for 3 s, and longer while a median
differs: other work on the machine may disturb the first pings."""

_START_IN_S: Final = 0.5
"""The time for opening connections before the first command is due."""

_EXIT_S: Final = 0.5
"""The connections of a dying process break up to this long before its exit code can be read."""
_POLL_S: Final = 0.2
_LINKS_SHOWN: Final = 3

Progress = Callable[[str], None]
"""Takes a line about the state of a run."""


class CellError(EpaxosError):
    """The conditions of the measurement did not hold, so there is no result."""


Doubt = Callable[[str], None]
"""Takes a condition of the measurement that does not hold, in words. The run goes on unless it raises."""


def refuse(text: str) -> None:
    """End the run with a CellError. This is the default `Doubt`."""
    raise CellError(text)


class Target(Protocol):
    """Servers on this machine, one for each voter."""

    def socket_to(self, name: str, origin: str | None = None) -> socket.socket:
        """Connect to a server from a region, by default its own. Raises OSError."""

    def pid(self, name: str) -> int:
        """Return its process id."""

    def check(self) -> None:
        """Raise ClusterError if a server has ended."""


class Loaded(NamedTuple):
    """The outcome of a schedule."""

    tallies: dict[str, Tally]
    busy_share: float | None
    """The share of this machine's CPU time that was used under the load."""
    replica_share: float | None
    """The share of one CPU that the busiest server used, by trio's clock."""
    loop_share: float | None = None
    """The same for the busiest main thread of a server."""
    queued_share: float | None = None
    """The share of the real time for which the main thread of a server waited for a CPU, on average."""


@dataclass(frozen=True, kw_only=True)
class Cell:
    """The result of one cell."""

    sites: tuple[SiteResult, ...]
    """Each site compared with its bound. Empty for a protocol without a model of its latency, and under a
    `Placement`."""
    leader: str | None
    """The leader, or None if the protocol has none. The bounds of the sites are those under this leader."""
    loaded: Loaded
    statuses: dict[str, dict[str, Any]]
    """site -> its status after the load."""
    before: dict[str, dict[str, Any]]
    """site -> its status after the warm-up."""


async def run_cell(
    spec: ClusterSpec, matrix: Matrix, load_: CellLoad, progress: Progress, doubt: Doubt = refuse
) -> Cell:
    """Start a cluster, load it and stop it. No process of it is left afterwards.

    Raises ConfigError for a protocol without a bound, and ClusterError if a replica does not start or ends. Calls
    `doubt` if the links are not those of the matrix or the leader changes.
    """
    bounds.modelled(spec.protocol)  # refuses before anything runs
    progress(f"starting {len(matrix.sites)} replicas")
    async with local_cluster(spec) as cluster:
        try:
            links_us = await prepare(cluster, matrix, progress, doubt)
            cell = await measure(cluster, matrix, load_, links_us, progress, doubt=doubt)
        except Exception:
            await trio.sleep(_EXIT_S)
            cluster.check()  # the end of a replica is the cause of whatever failed with it
            raise
        progress("stopping the replicas")
    return cell


async def prepare(
    cluster: LocalCluster, matrix: Matrix, progress: Progress, doubt: Doubt = refuse
) -> dict[str, dict[str, int]]:
    """Wait until a new cluster has its preferred leader or its fixed quorum. Return the result of `check_links`."""
    await await_fixed_quorum(cluster, matrix, progress)
    progress("measuring the links")
    links_us = await check_links(cluster, matrix, doubt)
    wanted = range(len(matrix.sites)) if cluster.spec.leader is None else [matrix.index(cluster.spec.leader)]

    def is_led(_: str, status: dict[str, Any]) -> bool:
        return "leader" not in status["detail"] or status["detail"]["leader"] in wanted

    for site in matrix.sites:
        await cluster.wait_until(site, is_led, within_s=READY_WITHIN_S, what="follow the chosen leader")
    await settle(cluster, max(map(max, matrix.rtt_us)), progress)
    return links_us


async def settle(cluster: LocalCluster, longest_rtt_us: int, progress: Progress) -> None:
    """Wait until all replicas steadily serve under the preferred leader, if there is one, or `Settling` gives up."""
    names, leader = cluster.spec.names, cluster.spec.leader
    settling = Settling(longest_rtt_us, round(trio.current_time() * 1e6))
    while True:
        statuses = [await cluster.status(site) for site in names]
        reigns = [reign(each["detail"]) for each in statuses]
        is_led = leader is None or all(lane == names.index(leader) for lane, _ in reigns)
        serves = is_led and not any(map(why_not_ready, statuses))
        if settling.is_over(round(trio.current_time() * 1e6), reigns if serves else None):
            return
        progress("waiting until the cluster serves")
        await trio.sleep(_POLL_S)


async def await_fixed_quorum(cluster: LocalCluster, matrix: Matrix, progress: Progress) -> None:
    """Wait until a new cluster is ready, and has its fixed quorum if it wants one. Raises ClusterError."""
    await cluster.wait_ready(within_s=READY_WITHIN_S)
    within_us = fixed_quorum_within_us(cluster.spec.protocol, Limits.of(**cluster.spec.limits).hold_ms, matrix)
    with trio.move_on_after(within_us / 1e6):
        for site in cluster.spec.names if within_us else ():
            progress("waiting for the choice of a fixed quorum")
            await cluster.wait_until(
                site, lambda _, status: status["detail"].get("core"), within_s=READY_WITHIN_S, what="answer"
            )


async def measure(
    cluster: LocalCluster,
    matrix: Matrix,
    load_: CellLoad,
    links_us: dict[str, dict[str, int]],
    progress: Progress,
    *,
    is_clean: bool = True,
    placement: Placement | None = None,
    doubt: Doubt = refuse,
) -> Cell:
    """Load a prepared cluster, whose voters are the sites of `matrix`. Raises as `run_cell`.

    On links that are not clean, replicas may lose or change their leader. That is a result there, and no error.
    The caller has then run `fill`, before it changed the links.
    """
    leader, before = await _leader(cluster, matrix, doubt) if is_clean else cluster.spec.leader, {}

    async def reset() -> None:
        for site in matrix.sites:
            await cluster.ask(site, "EPAXOS", "RESETSTATS")
            before[site] = await cluster.status(site)

    progress("drawing the commands")
    placed = placement or Placement.everywhere(matrix)
    loaded = await run_load(cluster, placed, load_, progress, is_filled=not is_clean, warmed=reset)
    statuses = {site: await cluster.status(site) for site in matrix.sites}
    if is_clean and await _leader(cluster, matrix, doubt) != leader:
        doubt("the leader changed during the measurement, so no single bound holds for all of it")
    judged = partial(sites.judge, matrix, cluster.spec.protocol, hot_key=HOT_KEY, leader=leader)
    bounded = statuses if spec_of(cluster.spec.protocol).latency and placement is None else ()
    results = tuple(judged(site, Measured(links_us[site], loaded.tallies[site], statuses[site])) for site in bounded)
    return Cell(sites=results, leader=leader, loaded=loaded, statuses=statuses, before=before)


def reign(detail: Mapping[str, object]) -> tuple[object, object]:
    """Return the leader and the term in the status of a protocol. Every election changes one of them."""
    return detail.get("leader"), detail.get("term")


async def _leader(cluster: LocalCluster, matrix: Matrix, doubt: Doubt) -> str | None:
    """Return the leader, or None if the protocol has none. Calls `doubt` if the replicas do not agree."""
    try:
        return sites.leader_of(matrix, [await cluster.status(site) for site in matrix.sites])
    except ValueError as error:
        doubt(str(error))
        return cluster.spec.leader or bounds.best_leader(matrix).site


async def check_links(cluster: LocalCluster, matrix: Matrix, doubt: Doubt) -> dict[str, dict[str, int]]:
    """Return site -> peer -> median round trip in microseconds, before any load.

    Links that are not those of the matrix go to `doubt`. In a lab they raise CellError.
    """
    lab = cluster.spec.lab
    return await _links(cluster, matrix, doubt) if lab is None else await trio.to_thread.run_sync(lab_links, lab)


async def _links(cluster: LocalCluster, matrix: Matrix, doubt: Doubt) -> dict[str, dict[str, int]]:
    """Return the round trips that the replicas measure, as soon as all are those of the matrix.

    Calls `doubt` with the links that differ at the time limit.
    """
    seen: dict[str, dict[str, list[int]]] = {site: {} for site in matrix.sites}
    links_us: dict[str, dict[str, int]] = {site: {} for site in matrix.sites}
    off = ["the replicas do not answer"]
    enough_s, spent = trio.current_time() + LINKS_FOR_S, processors.spent()
    with trio.move_on_after(LINKS_WITHIN_S):
        while True:
            cluster.check()
            for site in matrix.sites:
                for peer, link in (await cluster.status(site))["peers"].items():
                    if link["rtt_us"] is not None:
                        seen[site].setdefault(peer, []).append(link["rtt_us"])
            links_us = {site: {peer: median_low(all_us) for peer, all_us in seen[site].items()} for site in seen}
            off = sites.links_off(matrix, links_us)
            if not off and trio.current_time() >= enough_s:
                return links_us
            await trio.sleep(_POLL_S)
    busy_share = processors.busy_share(spent, processors.spent())
    in_use = "" if busy_share is None else f" Meanwhile {busy_share:.0%} of this machine's CPU time was in use."
    more = f", and {len(off) - _LINKS_SHOWN} more" * (len(off) > _LINKS_SHOWN)
    doubt(
        f"the links are not those of {matrix.name}: {'; '.join(off[:_LINKS_SHOWN])}{more}.{in_use}"
        " A busy machine adds delay: stop other work, or try `epaxos bench compare --backend virtual`"
    )
    return links_us


def lab_links(lab: Lab) -> dict[str, dict[str, int]]:
    """Return the round trips of packets between the regions of a lab.

    Raises CellError with the pairs whose links differ from those of the lab.
    """
    measured = lab.measure()
    if off := lab.off_matrix(measured):
        raise CellError(f"the links of lab {lab.state.name} are not what they should be: {'; '.join(off)}")
    links_us: dict[str, dict[str, int]] = {site: {} for site in lab.sites}
    for (a, b), rtt_us in measured.items():
        assert rtt_us is not None
        links_us[a][b] = links_us[b][a] = rtt_us
    return links_us


async def fill(target: Target, placement: Placement, load_: CellLoad, progress: Progress) -> None:
    """Write the keys that a load will read, and wait for the replies. Raises as `run_schedule`."""
    plans, _ = load_.split(load_.schedule(list(placement.via), placement.weights))
    if any(plans.values()):
        await run_schedule(target, plans, load_.shape(_POLL_S), progress, placement=placement)


async def run_load(
    target: Target,
    placement: Placement,
    load_: CellLoad,
    progress: Progress,
    *,
    is_filled: bool = False,
    **options: Any,
) -> Loaded:
    """Send the load of each site with clients to its voter. Options and errors are as for `run_schedule`."""
    plans = load_.schedule(list(placement.via), placement.weights)
    if is_filled:
        _, plans = load_.split(plans)
    return await run_schedule(target, plans, load_.shape(), progress, placement=placement, **options)


async def run_schedule(
    target: Target,
    plans: Schedule,
    shape: load.Shape,
    progress: Progress,
    *,
    placement: Placement | None = None,
    dialect: Callable[[], open_loop.Dialect] = open_loop.Resp,
    warmed: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
) -> Loaded:
    """Send the commands of all sites, and call `warmed` at time 0. Raises ClusterError if a server ends."""
    tallies = {site: Tally() for site in plans}
    is_pipelined = dialect is open_loop.Resp and pipelined.suits(shape)

    def checked(text: str) -> None:
        target.check()
        progress(text)

    pids = [target.pid(site) for site in (placement.voters if placement else plans)]

    def used_s() -> list[float]:
        return [processors.used_s([pid]) or 0.0 for pid in pids]

    async with AsyncExitStack() as stack:
        places = []
        for site, plan in plans.items():
            connect: open_loop.Connect = partial(target.socket_to, site)
            if placement is not None and (voter := placement.via[site]) != site:
                progress(f"connecting from {site} to {voter}")
                count = len(plan) * (1 if is_pipelined else shape.lanes)
                connect = await _opened(partial(target.socket_to, voter, site), count, stack)
            places.append(open_loop.Site(connect, plan, tallies[site], dialect))
        generator = None
        if is_pipelined:
            progress("encoding the commands")
            generator = pipelined.Pipelines(places, shape).run
        start_s = trio.current_time() + _START_IN_S + lead_us(plans) / 1e6
        nursery = await stack.enter_async_context(bare_nursery())
        nursery.start_soon(send, places, shape, start_s, checked, generator)
        await trio.sleep_until(start_s)
        spent, before_s = processors.spent(), used_s()
        real_start_s = time.monotonic()
        loops_before = {pid: processors.main_thread(pid) for pid in pids}
        await warmed()
        await trio.sleep_until(start_s + shape.duration_s)
        busy_share = processors.busy_share(spent, processors.spent())
        replica_share = max(map(sub, used_s(), before_s)) / (trio.current_time() - start_s)
        loops = [processors.main_thread(pid).since(before) for pid, before in loops_before.items()]
        loop_share = max(each.ran_s for each in loops) / (trio.current_time() - start_s)
        queued_share = fmean(each.queued_s for each in loops) / (time.monotonic() - real_start_s)
    target.check()
    return Loaded(tallies, busy_share, replica_share, loop_share, queued_share)


async def _opened(connect: open_loop.Connect, count: int, stack: AsyncExitStack) -> open_loop.Connect:
    """Open connections to a distant server beforehand. Each takes a round trip, which would stall the whole load."""
    system.allow_files(1 << 20)
    ready: list[socket.socket] = []

    async def open_one() -> None:
        with suppress(OSError):
            ready.append(stack.enter_context(await trio.to_thread.run_sync(connect)))

    def take() -> socket.socket:
        if not ready:
            raise ConnectionError("the voter of this site was not reached before the load, or has hung up since")
        return ready.pop()

    async with bare_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(open_one)
    return take


async def send(
    places: Sequence[open_loop.Site],
    shape: load.Shape,
    start_s: float,
    progress: Progress,
    generator: open_loop.Generator | None = None,
) -> None:
    """Run an open loop, and show its progress. Pipelines count their commands only at the end."""

    async def show() -> None:
        while True:
            answered, failed = (sum(getattr(each.tally, name) for each in places) for name in ("answered", "failed"))
            done_s = min(trio.current_time() - start_s, shape.duration_s)
            text = f"load: {done_s:.0f} of {shape.duration_s:g} s"
            text += f", {answered} commands answered, {failed} failed" * (generator is None)
            progress(text if done_s >= 0 else f"warming up for {-done_s:.0f} s")
            await trio.sleep(_POLL_S)

    async with bare_nursery() as nursery:
        nursery.start_soon(show)
        await open_loop.run(places, shape, start_s=start_s, generator=generator)
        nursery.cancel_scope.cancel()
