"""One soak: fill the state, inject one fault after another under load, then read everything back.

The first failed check ends the run, so that the logs and the data show the moment of the failure.
"""

import json
import shutil
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Final

import click
import trio

from epaxos.bench.harness.cell import READY_WITHIN_S, Progress
from epaxos.bench.harness.cluster import ClusterSpec, has_executed, local_cluster
from epaxos.bench.harness.wan import open_wan
from epaxos.bench.load.resp import ConnectionLost, ErrorReply
from epaxos.errors import EpaxosError
from epaxos.node.config.limits import LimitsConfig
from epaxos.runtime.terminal.console import leaves
from epaxos.testing.client_history import History
from epaxos.topology import load as load_matrix
from tests.search.soak import bounds
from tests.search.soak.data import CheckFailed
from tests.search.soak.faults import FAULTS, Plan, Scene, schedule
from tests.search.soak.options import MB, SoakOptions
from tests.search.soak.workload import SHARED, Workload

POLL_S: Final = 0.2
CALM_SHARE: Final = 0.25
"""The time without a fault before each one, as a share of the longest fault."""
ALARMS: Final = ("states_differ", "snapshot_failed")
"""Events that no replica may log."""


@dataclass(kw_only=True)
class Episode:
    """One fault and the recovery from it."""

    kind: str
    where: str
    at_s: float
    lasted_s: float = 0.0
    stall_s: float = 0.0
    """The longest wait for an answer at a site that could reach a majority."""
    bound_s: float | None = None
    """The limit of `stall_s`, if this episode has its own."""
    recover_s: float | None = None
    """From the end of the fault until all replicas had caught up and all sites were served. None if they never were."""
    received_bytes: int = 0
    """The traffic to the site during the recovery."""
    snapshots: int = 0
    """The snapshots that replicas fetched."""


@dataclass(kw_only=True)
class SoakResult:
    """A whole run."""

    options: SoakOptions
    seconds: float = 0.0
    episodes: list[Episode] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    peak_bytes: dict[str, int] = field(default_factory=dict)
    """`disk` and `memory` -> the most that one replica took."""
    bound_bytes: dict[str, int] = field(default_factory=dict)
    cores: list[str] = field(default_factory=list)
    """The cores with which replicas were seen to schedule contended batches, after a recovery."""
    local_reads: int = 0
    """The highest sum of the replicas' counts of local reads. A restart resets its count."""
    lag_s: float = 0.0
    """The longest delay of this process, which runs the links and the clients."""
    wrong: list[str] = field(default_factory=list)
    kept: str | None = None
    """The directory with the logs and the data of a run that failed."""


async def run_soak(
    options: SoakOptions, progress: Progress = lambda text: None, kind: type[Soak] | None = None
) -> SoakResult:
    """Run a soak in a temporary directory, which is kept if a check fails."""
    matrix = load_matrix(options.matrix, options.sites)
    result, directory = SoakResult(options=options), Path(mkdtemp(prefix="epaxos-soak-"))
    try:
        async with open_wan(matrix, mbit_per_s=options.mbit_per_s) as wan:
            spec = ClusterSpec(
                names=options.sites, directory=directory, protocol=options.protocol, limits=options.limits, wan=wan
            )
            async with local_cluster(spec) as cluster:
                workload = Workload(cluster, options)
                await (kind or Soak)(Scene(options, cluster, wan, workload), result, progress).run()
        progress("checking the history")
        result.counts = {**workload.counts, "written_bytes": workload.written_bytes}
        _judge(workload.history, result, directory)
    finally:
        if result.wrong:
            result.kept = str(directory)
        else:
            shutil.rmtree(directory)
    return result


def _judge(history: History, result: SoakResult, directory: Path) -> None:
    """Check the history of the shared keys, and write it to the directory of a run that failed."""
    judgement = history.judge()
    result.counts |= {"history": len(history.entries), "undecided_keys": len(judgement.undecided)}
    if not judgement.sound:
        result.wrong.append(f"linearizability: {history.explain(judgement)}")
    if judgement.undecided:
        result.wrong.append(f"linearizability: the checker gave up on {b', '.join(judgement.undecided).decode()}")
    if result.wrong:
        with (directory / "history.txt").open("w", encoding="utf-8") as file:
            for each in history.entries:
                call = each.client, each.action.words, each.outcome.value, each.reply
                print(each.invoked_ns, each.returned_ns, *call, sep="\t", file=file)


class Soak:
    """Drives the phases of a run, and watches the bounds meanwhile."""

    def __init__(self, scene: Scene, result: SoakResult, progress: Progress) -> None:
        self._scene = scene
        self._options, self._cluster, self._wan, self._workload = scene
        self._result = result
        self._progress = progress
        self._began_s = trio.current_time()
        self._phase = ""
        self._served: Sequence[str] = self._options.sites
        """The sites whose clients must get answers now."""
        self._written_before_fault: int | None = None

    @property
    def _elapsed_s(self) -> float:
        return trio.current_time() - self._began_s

    def _enter(self, phase: str) -> None:
        """Log the next phase, to stderr and beside the event logs of the replicas."""
        self._phase = phase
        line = f"{time.strftime('%H:%M:%S', time.gmtime())} {self._elapsed_s:5.0f} s  {phase}"
        self._progress("")
        click.echo(line, err=True)
        with (self._cluster.spec.directory / "soak.txt").open("a", encoding="utf-8") as log:
            print(line, file=log)

    async def run(self) -> None:
        """Run all phases, or up to the first failed check, which goes into the result."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._monitor)
                await self._phases()
                nursery.cancel_scope.cancel()
        except* (EpaxosError, OSError) as group:
            self._result.wrong += dict.fromkeys(f"{error} (during: {self._phase})" for error in leaves(group))
            self._enter("failed")
            for site in self._options.sites:
                with trio.move_on_after(2), suppress(OSError, ConnectionLost, ErrorReply):
                    status = json.dumps(await self._cluster.status(site), indent=1)
                    (self._cluster.spec.directory / f"{site}.status.json").write_text(status, encoding="utf-8")
        self._result.seconds = self._elapsed_s

    async def _phases(self) -> None:
        options = self._options
        self._enter(f"starting {len(options.sites)} replicas in {self._cluster.spec.directory}")
        await self._cluster.wait_ready(within_s=READY_WITHIN_S)
        await self._set_up()
        self._enter(f"writing {options.state_mb:g} MB")
        await self._workload.fill()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._workload.run)
            await self._episodes()
            self._workload.stop()
        self._served = ()
        self._enter("reading all data at every replica")
        await self._cluster.wait_quiet(within_s=options.recover_within_s)
        async with trio.open_nursery() as nursery:
            for site in self._cluster.launched:
                nursery.start_soon(self._workload.read_back, site)
        self._events()
        if not self._workload.counts["locks"]:
            raise CheckFailed("fencing: no client ever got the lock")

    async def _set_up(self) -> None:
        """Prepare the cluster, which is still empty."""
        if self._options.local_reads:
            await self._cluster.read_locally(SHARED.encode(), within_s=READY_WITHIN_S)

    async def _episodes(self) -> None:
        options = self._options
        end_s = trio.current_time() + options.seconds
        for number, plan in enumerate(schedule(options)):
            await trio.sleep(CALM_SHARE * options.fault_s)
            if options.local_reads:
                await self._count_local_reads()
            if number >= len(options.faults) and trio.current_time() >= end_s:
                return
            await self._episode(plan)

    async def _count_local_reads(self) -> None:
        """Raise CheckFailed if a replica has lost the lease table in the faults so far."""
        tables = {site: (await self._cluster.status(site))["local_reads"] for site in self._cluster.launched}
        if lacking := [site for site, table in tables.items() if table is None]:
            raise CheckFailed(f"replicas: {lacking[0]} has no lease table")
        self._result.local_reads = max(self._result.local_reads, sum(each["local_reads"] for each in tables.values()))

    async def _episode(self, plan: Plan) -> None:
        fault, fetched = FAULTS[plan.kind], self._events()["state_fetched"]
        episode = Episode(kind=plan.kind, where=fault.title.format(**plan._asdict()), at_s=self._elapsed_s)
        self._result.episodes.append(episode)
        self._enter(f"{plan.kind} {episode.where}")
        self._served, self._written_before_fault = fault.served(plan), self._workload.written_bytes
        async with fault.inject(self._scene, plan), trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep, plan.seconds)
            await self._until_served(self._served)  # a client that only waits for the end of the fault has failed
        episode.lasted_s = self._elapsed_s - episode.at_s
        self._enter(f"recovery from {plan.kind} {episode.where}")
        ended_s, received_bytes = self._elapsed_s, self._wan.bytes_to(plan.site)
        await self._recover()
        episode.recover_s = self._elapsed_s - ended_s
        episode.received_bytes = self._wan.bytes_to(plan.site) - received_bytes
        episode.snapshots = self._events()["state_fetched"] - fetched
        if fault.needs_snapshot and not episode.snapshots:
            raise CheckFailed(f"snapshots: {plan.site} fetched none, although its peers had compacted their logs")
        self._served, self._written_before_fault = self._options.sites, None
        self._enter(f"no fault; stall {episode.stall_s:.1f} s, recovery {episode.recover_s:.1f} s; {self._summary()}")

    async def _until_served(self, sites: Sequence[str]) -> None:
        """Wait until each of these sites has the answer to a command that it sent after this call."""
        now_s = trio.current_time()
        while True:
            if all(self._workload.served_s[site] > now_s for site in sites):
                return
            await trio.sleep(POLL_S)

    async def _recover(self) -> None:
        """Wait until every replica takes a write, has its links and has caught up, and all clients are served."""
        cluster, sites, within_s = self._cluster, self._cluster.launched, self._options.recover_within_s
        deadline_s = trio.current_time() + within_s
        statuses: list[dict[str, Any]] = []

        @contextmanager
        def expecting(failure: str) -> Iterator[None]:
            with trio.move_on_at(deadline_s) as scope:
                yield
            if scope.cancelled_caught:
                raise CheckFailed(f"recovery: {failure} within {within_s:.0f} s")

        def caught_up(site: str, status: dict[str, Any]) -> bool:
            linked = all(link["up"] for link in status["peers"].values())
            return linked and status["ready"] and all(has_executed(other, site, status) for other in statuses)

        for site in sites:
            with expecting(f"{site} took no write"):
                statuses.append(await self._status_after_write(site))
                self._note_core(statuses[-1])
        for site in sites:
            with expecting(f"{site} did not reach all peers and catch up"):
                await cluster.wait_until(site, caught_up, within_s=within_s, what="catch up")
        with expecting("not all clients were served"):
            await self._until_served(sites)

    def _note_core(self, status: dict[str, Any]) -> None:
        lanes = status["detail"].get("core") or ()
        core = " ".join(sorted(name for lane, (name, _) in enumerate(status["voters"]) if lane in lanes))
        if core and status["detail"]["scheduled"] and core not in self._result.cores:
            self._result.cores.append(core)

    async def _status_after_write(self, site: str) -> dict[str, Any]:
        while True:
            with suppress(OSError, ConnectionLost, ErrorReply):
                await self._cluster.ask(site, "SET", "probe", site)
                return await self._cluster.status(site)
            await trio.sleep(POLL_S)

    def _events(self) -> Counter[str]:
        """Count the events in the logs of all replicas. Raises CheckFailed for one of `ALARMS`."""
        events: Counter[str] = Counter()
        for site in self._options.sites:
            for event in self._cluster.events(site):
                events[event["event"]] += 1
                if event["event"] in ALARMS:
                    raise CheckFailed(f"replicas: {site} logged {event}")
        return events

    async def _monitor(self) -> None:
        """Check all the time that replicas run and stay within their bounds, and that clients get answers."""
        cluster, result, missed_bytes = self._cluster, self._result, 0
        limits, state_bytes = LimitsConfig(**self._options.limits), round(self._options.state_mb * MB)
        while True:
            cluster.check()
            if self._written_before_fault is not None:
                missed_bytes = max(missed_bytes, self._workload.written_bytes - self._written_before_fault)
            for site in cluster.launched:
                self._bound(
                    "disk", site, cluster.disk_bytes(site), bounds.disk_bytes(limits, state_bytes, missed_bytes)
                )
                self._bound("memory", site, cluster.memory_bytes(site), bounds.memory_bytes(limits, state_bytes))
            for site in self._served:
                stall_s = trio.current_time() - self._workload.waiting_since_s[site]
                for episode in result.episodes[-1:]:
                    episode.stall_s = max(episode.stall_s, stall_s)
                if stall_s > self._options.stall_s:
                    raise CheckFailed(f"availability: the client at {site} got no answer for {stall_s:.1f} s")
            self._progress(f"{self._elapsed_s:.0f} s, {self._summary()}")
            due_s = trio.current_time() + POLL_S
            await trio.sleep_until(due_s)
            result.lag_s = max(result.lag_s, trio.current_time() - due_s)

    def _bound(self, name: str, site: str, used_bytes: int, bound_bytes: int) -> None:
        self._result.peak_bytes[name] = max(used_bytes, self._result.peak_bytes.get(name, 0))
        self._result.bound_bytes[name] = bound_bytes
        if used_bytes > bound_bytes:
            raise CheckFailed(f"{name}: {site} takes {used_bytes / MB:.0f} MB; the bound is {bound_bytes / MB:.0f} MB")

    def _summary(self) -> str:
        peaks = ", ".join(f"{name} {size // MB} MB" for name, size in self._result.peak_bytes.items())
        return f"{self._workload.written_bytes // MB} MB written, peak {peaks}"
