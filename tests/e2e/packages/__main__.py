"""Run the programs of popular packages in `programs/`, as their users write them, against three replicas.

`.ci/install packages` gives the packages environments of their own. Each program gets the addresses of two
replicas, and fails if something is wrong. They share one cluster, since each has keys of its own. The programs
`failover_*` get the addresses of three Sentinels instead, the first of which is cut off from its peers.
"""

import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Final

import click
import trio

from epaxos.bench.harness.cluster import ClusterSpec, local_cluster
from tests.conftest import WITHIN_S
from tests.e2e.packages.page import NODE, PAGE, RUBY, WORKS, Program, page, programs, results
from tests.e2e.packages.process import node, printed, python, ruby, stop_when_terminated
from tests.support.sentinels import one_cut_off

PROGRAM_WITHIN_S: Final = 120.0
"""A program that waits for ever, as for a command that does not exist, has failed after this."""

SITES: Final = ("CA", "VA", "IR")
ALONE: Final = "bullmq"
"""Its backlog holds the replicas for seconds, in which the locks and keys of other programs would expire."""
SMALL: Final = ("prlimit", f"--data={512 << 20}", sys.executable, "-m", "epaxos")
"""Starts the replicas of `ALONE` with the memory of a small container."""
EVERYWHERE: Final = "socket.io"
"""Its program gets the addresses of all replicas."""


async def run(program: Program, addresses: list[str]) -> tuple[int | None, str]:
    """Return the exit code of a program, or None if it did not end in time, and all that it printed."""
    with TemporaryFile() as output:
        start = {NODE: node, RUBY: ruby}.get(program.environment, partial(python, program.environment))
        async with start(program.path.parent, [str(program.path), *addresses], output) as process:
            code = None
            with trio.move_on_after(PROGRAM_WITHIN_S):
                code = await process.wait()
        return code, printed(output)


@asynccontextmanager
async def replicas(*, is_small: bool) -> AsyncIterator[list[str]]:
    """Run a cluster, and yield the addresses of its replicas. Raises if a replica ends."""
    with TemporaryDirectory(prefix="epaxos-packages-") as directory:
        spec = ClusterSpec(names=SITES, directory=Path(directory))
        async with local_cluster(replace(spec, program=SMALL) if is_small else spec) as cluster:
            await cluster.wait_ready(within_s=WITHIN_S)
            yield [f"redis://127.0.0.1:{cluster.port(name)}" for name in SITES]
            cluster.check()


async def run_all(chosen: list[Program]) -> dict[str, str]:
    """Run these programs, as many at a time as there are processors. Return the results by package."""
    found = {}
    processors = trio.CapacityLimiter(os.cpu_count() or 1)

    async def one(program: Program, addresses: list[str]) -> None:
        async with processors:
            code, text = await run(program, addresses)
        last = (text.splitlines() or ["it printed nothing"])[-1]
        result = WORKS if code == 0 else last if code is not None else f"did not end: {last}"
        if code != 0:
            click.echo(text, err=True)
        click.echo(f"{program.package} {program.version}: {result}")
        found[program.package] = result

    failing_over = [each for each in chosen if each.path.name.startswith("failover_")]
    chosen = [each for each in chosen if each not in failing_over]
    if failing_over:
        with TemporaryDirectory(prefix="epaxos-sentinels-") as directory:
            async with one_cut_off(Path(directory)) as addresses:
                for program in failing_over:
                    await one(program, addresses)
    for is_alone in False, True:
        if group := [each for each in chosen if (each.package == ALONE) == is_alone]:
            async with replicas(is_small=is_alone) as addresses, trio.open_nursery() as nursery:
                for program in group:
                    nursery.start_soon(one, program, addresses if program.package == EVERYWHERE else addresses[:2])
    return found


@click.command()
@click.option("--write", is_flag=True, help="Write docs/reference/packages.md from this run.")
@click.argument("names", nargs=-1, type=click.Choice([each.package for each in programs()], case_sensitive=False))
def main(write: bool, names: tuple[str, ...]) -> None:
    """Run the programs of all packages, or of those in NAMES."""
    stop_when_terminated()
    chosen = [each for each in programs() if not names or each.package in names]
    found = trio.run(run_all, chosen)
    if write:
        PAGE.write_text(page(results(PAGE.read_text(encoding="utf-8")) | found), encoding="utf-8")
    failed = [name for name, result in found.items() if result != WORKS]
    click.echo(f"{len(found) - len(failed)} passed, {len(failed)} failed")
    raise SystemExit(bool(failed) or not found)


main()
