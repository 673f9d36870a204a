"""Workers of celery or rq at two sites finish jobs while the replica of a third site is killed and started again.

Each job must run once, and its result must be at the third site in the end. By hand, with more jobs:
`.venv/bin/python -m tests.e2e.packages.outage celery --jobs 10000`
"""

import os
from collections import Counter
from collections.abc import Iterable
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import click
import trio

from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from tests.conftest import WITHIN_S
from tests.e2e.packages.process import printed, python, stop_when_terminated

WORKERS: Final = {
    "celery": ("-m", "celery", "--app", "with_celery", "worker", "--concurrency", "2"),
    "rq": ("-m", "rq.cli", "worker", "--path", ".", "--url", "{url}"),
}
"""Package -> the arguments of Python that start a worker, as in its manual."""

ENVIRONMENT: Final = "redis-8"
JOBS: Final = Path(__file__).parent / "jobs"
SITES: Final = ("CA", "VA")
THIRD: Final = "IR"
PARTS: Final = 7
"""The third replica is killed after the first part of the jobs, started again after the second, and so on."""


class Outcome(NamedTuple):
    """What a run found."""

    seconds: float
    """Until the last job had run."""
    runs: Counter[int]
    """Job -> how often it has run."""


class Reports:
    """The pipe to which each job writes its number when it runs."""

    def __init__(self, path: Path) -> None:
        os.mkfifo(path)
        self._fd = os.open(path, os.O_RDWR | os.O_NONBLOCK)  # the pipe has no end as long as one writer has it open
        self._held = b""
        self.runs: Counter[int] = Counter()

    async def wait_for(self, jobs: int) -> None:
        """Return when so many jobs have run."""
        while len(self.runs) < jobs:
            await trio.lowlevel.wait_readable(self._fd)
            self.take()

    def take(self) -> None:
        """Count what is in the pipe."""
        with suppress(BlockingIOError):
            while True:
                *numbers, self._held = (self._held + os.read(self._fd, 1 << 16)).split(b"\n")
                self.runs.update(map(int, numbers))

    def close(self) -> None:
        """Close the pipe."""
        os.close(self._fd)


async def run(package: str, jobs: int, folder: Path) -> Outcome:
    """Queue jobs and wait for their results. Raises AssertionError if one is missing. `workers.log` has all output."""
    with closing(Reports(folder / "done")) as reports, (folder / "workers.log").open("w+b") as log:
        spec = ClusterSpec(names=(*SITES, THIRD), directory=folder)
        async with local_cluster(spec) as cluster, AsyncExitStack() as stack:
            await cluster.wait_ready(within_s=WITHIN_S)
            urls = {name: f"redis://127.0.0.1:{cluster.port(name)}" for name in spec.names}

            async def start(site: str, words: Iterable[str]) -> trio.Process:
                url = urls[site]
                variables = {"REDIS_URL": url, "DONE": str(folder / "done")}
                context = python(ENVIRONMENT, JOBS, [word.format(url=url) for word in words], log, variables)
                return await stack.enter_async_context(context)

            async def fail_if_it_ends(worker: trio.Process) -> None:
                raise AssertionError(f"a worker has ended with code {await worker.wait()}: {printed(log)}")

            workers = [await start(site, WORKERS[package]) for site in SITES]
            start_s = trio.current_time()
            client = await start(SITES[0], (f"with_{package}.py", str(jobs)))
            async with trio.open_nursery() as nursery:
                for worker in workers:
                    nursery.start_soon(fail_if_it_ends, worker)
                await _until_all_have_run(reports, jobs, cluster)
                nursery.cancel_scope.cancel()
            seconds = trio.current_time() - start_s
            await cluster.wait_ready(within_s=WITHIN_S)
            assert client.stdin is not None
            await client.stdin.send_all(f"{urls[THIRD]}\n".encode())
            assert await client.wait() == 0, printed(log)
            for worker in workers:
                worker.terminate()
                await worker.wait()
        reports.take()
        return Outcome(seconds, reports.runs)


async def _until_all_have_run(reports: Reports, jobs: int, cluster: LocalCluster) -> None:
    """Kill the third replica and start it again, several times, and wait for the last job."""
    for part in range(1, PARTS):
        await reports.wait_for(jobs * part // PARTS)
        await (cluster.kill if part % 2 else cluster.launch)(THIRD)
    await reports.wait_for(jobs)


@click.command()
@click.argument("package", type=click.Choice(list(WORKERS)))
@click.option("--jobs", type=click.IntRange(PARTS), default=10_000, show_default=True)
def main(package: str, jobs: int) -> None:
    """Run jobs by workers at two sites while a third one fails."""
    stop_when_terminated()
    with TemporaryDirectory(prefix="epaxos-jobs-") as folder:
        outcome = trio.run(run, package, jobs, Path(folder))
    often = Counter(outcome.runs.values())
    click.echo(f"{package}: {jobs} jobs in {outcome.seconds:.1f} s; runs of a job -> jobs: {dict(often)}")
    raise SystemExit(often != {1: jobs})


if __name__ == "__main__":
    main()
