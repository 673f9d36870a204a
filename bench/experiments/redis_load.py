"""Throughput of three durable replicas on the loopback, measured by `redis-benchmark` on the same machine.

Each figure is the median of several runs, in which the replicas are loaded in turn. Afterwards all replicas must have
equal values, and counters must match the number of increments.
"""

import shutil
import statistics
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Final

import click
import trio

from epaxos.bench.harness.cell import READY_WITHIN_S, Progress
from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import PROTOCOL, Flag, flags_of
from epaxos.errors import ConfigError
from epaxos.protocols.registry import DEFAULT_PROTOCOL
from epaxos.runtime.terminal.columns import Column, render

NAMES: Final = ("CA", "VA", "IR")
SAMPLE: Final = 200
"""The number of keys that are compared between replicas."""


@dataclass(frozen=True)
class Load:
    """One set of arguments for redis-benchmark."""

    title: str
    tests: str
    pipeline: int
    connections: int
    requests: int


LOADS: Final = (
    Load("50 connections, 16 requests each", "set,get,incr", 16, 50, 300_000),
    Load("256 connections, 1 request each", "set,get,incr", 1, 256, 60_000),
)


@dataclass(frozen=True, kw_only=True)
class RedisOptions:
    """The settings of the runs of `redis-benchmark`."""

    runs: Annotated[int, Flag("Runs of each load.", click.IntRange(1, 100))] = 3
    loads: tuple[Load, ...] = LOADS
    protocol: Annotated[str, PROTOCOL] = DEFAULT_PROTOCOL


@dataclass
class RedisResult:
    """(load title, test) -> requests a second for each run, and the faults that were found afterwards."""

    runs: int
    protocol: str
    rates: dict[tuple[str, str], list[float]] = field(default_factory=dict)
    wrong: list[str] = field(default_factory=list)
    counted: int = 0


async def run_redis(options: RedisOptions, progress: Progress = lambda text: None) -> RedisResult:
    """Run every load `runs` times, on the replicas in turn. Raises ConfigError without redis-benchmark."""
    if shutil.which("redis-benchmark") is None:
        raise ConfigError("redis-benchmark is not installed (Debian: apt-get install redis-tools)")
    result = RedisResult(options.runs, options.protocol)
    with TemporaryDirectory(prefix="epaxos-redis-") as directory:
        spec = ClusterSpec(names=NAMES, directory=Path(directory), protocol=options.protocol)
        async with local_cluster(spec) as cluster:
            await cluster.wait_ready(within_s=READY_WITHIN_S)
            for run in range(options.runs):
                for load in options.loads:
                    progress(f"run {run + 1} of {options.runs}: {load.title}")
                    await _one(cluster, NAMES[run % len(NAMES)], load, result)
            await _count(cluster, result)
            await _compare(cluster, result)
    return result


async def _one(cluster: LocalCluster, name: str, load: Load, result: RedisResult) -> None:
    text = await _redis_benchmark(cluster.port(name), load, "-t", load.tests, "-r", "100000")
    for line in text.splitlines()[1:]:
        test, rate = line.replace('"', "").split(",")[:2]
        result.rates.setdefault((load.title, test), []).append(float(rate))


async def _redis_benchmark(port: int, load: Load, *args: str) -> str:
    command = ["redis-benchmark", "-h", "127.0.0.1", "-p", str(port), "--csv", "-n", str(load.requests)]
    command += ["-P", str(load.pipeline), "-c", str(load.connections), *args]
    done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    text = done.stdout.decode()
    if done.returncode or "Error" in text:
        raise subprocess.CalledProcessError(done.returncode, command, text, done.stderr)
    return text


async def _count(cluster: LocalCluster, result: RedisResult) -> None:
    """Increment one counter at all replicas at once, and check that it ends at the number of requests."""
    load = Load("one counter", "", 16, 50, 20_000)
    async with trio.open_nursery() as nursery:
        for name in NAMES:
            nursery.start_soon(_redis_benchmark, cluster.port(name), load, "INCR", "one-counter")
    result.counted = len(NAMES) * load.requests
    for name in NAMES:
        value = int(await cluster.ask(name, "GET", "one-counter"))
        if value != result.counted:
            result.wrong.append(f"one-counter at {name} is {value} after {result.counted} increments")


async def _compare(cluster: LocalCluster, result: RedisResult) -> None:
    """Check that a sample of the written keys has equal values at all replicas."""
    keys = [f"{prefix}:{i:012d}" for prefix in ("key", "counter") for i in range(SAMPLE)]
    values = {name: await cluster.ask(name, "MGET", *keys) for name in NAMES}
    for at, key in enumerate(keys):
        seen = {name: values[name][at] for name in NAMES}
        if len(set(seen.values())) != 1:
            result.wrong.append(f"{key}: {seen}")


def as_table(result: RedisResult) -> str:
    """Return the result as text."""
    columns = [Column("load", right=False), Column("command", right=False)]
    columns += [Column("requests/s\nmedian"), Column("least"), Column("most")]
    rows = [
        [title, test, *(f"{figure:,.0f}" for figure in (statistics.median(rates), min(rates), max(rates)))]
        for (title, test), rates in result.rates.items()
    ]
    verdict = "all replicas agree" if not result.wrong else "\n".join(result.wrong)
    counted = f"; one counter incremented {result.counted} times from three sites at once is right everywhere"
    return f"{render(columns, rows)}\n\nmedians of {result.runs} runs; {verdict}{'' if result.wrong else counted}"


def to_json(result: RedisResult) -> dict[str, Any]:
    """Return the result as plain values."""
    rates = [{"load": load, "command": test, "per_s": rates} for (load, test), rates in result.rates.items()]
    medians = {f"{test}, {load}": statistics.median(each) for (load, test), each in result.rates.items()}
    return {
        "runs": result.runs,
        "protocol": result.protocol,
        "rates": rates,
        "per_s": medians,
        "wrong": result.wrong,
        "counted": result.counted,
    }


@click.command()
@flags_of(RedisOptions)
def redis(**chosen: Any) -> RedisOptions:
    """Measure the requests a second of three durable replicas with redis-benchmark.

    \b
    Example: epaxos bench redis --runs 5
    """
    return RedisOptions(**chosen)


EXPERIMENT: Final = Experiment("redis", redis, run_redis, as_table, to_json)
