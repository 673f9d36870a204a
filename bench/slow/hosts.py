"""Starts a cluster whose replicas run as if each had a host of its own, and gives the benchmark their clock."""

import math
import shlex
import shutil
import subprocess
import time
import timeit
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Final, NamedTuple

import trio

from epaxos.bench.harness import processors
from epaxos.bench.harness.cluster import ClusterSpec, LocalCluster, local_cluster
from epaxos.bench.harness.wan import open_wan
from epaxos.bench.report.conclusions import BUSY_MAX
from epaxos.errors import ConfigError
from epaxos.runtime import system
from epaxos.runtime.unix import os
from epaxos.topology import Matrix
from epaxos.topology.lab.namespaces import prompt

FACTOR_MAX: Final = 64
_SOURCE: Final = Path(__file__).with_name("clock.c")
_COMPILE_WITHIN_S: Final = 120.0
_LARGE_MIB: Final = 4


class SlowClock(trio.abc.Clock):
    """Trio's clock, `factor` times slower. Any thread may read it."""

    def __init__(self, factor: int) -> None:
        self._factor = factor

    def start_clock(self) -> None:
        """As `trio.abc.Clock.start_clock`."""

    def current_time(self) -> float:
        """As `trio.abc.Clock.current_time`."""
        return time.perf_counter() / self._factor

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """As `trio.abc.Clock.deadline_to_sleep_time`."""
        return self._factor * (deadline - self.current_time())


class SyncTime(NamedTuple):
    """How long a sync takes on an otherwise idle disk."""

    least_us: int
    us_per_mib: int

    @classmethod
    def measured(cls) -> SyncTime:
        """Return the times of the disk that has the temporary files."""
        small_us = _sync_us(bytes(4_096), runs=51)
        large_us = _sync_us(bytes(_LARGE_MIB << 20), runs=5)
        return cls(small_us, max(0, large_us - small_us) // _LARGE_MIB)

    def in_words(self) -> str:
        """Return a sentence for a report."""
        return f"A sync takes {self.least_us:,} µs and {self.us_per_mib:,} µs for each MiB, as on this machine's disk."


def _sync_us(data: bytes, runs: int) -> int:
    with prompt(), TemporaryFile(buffering=0) as file:
        times_s = timeit.repeat(
            lambda: system.sync(file.fileno(), only_data=True),
            setup=lambda: system.pwrite(file.fileno(), data, 0),
            number=1,
            repeat=runs,
        )
    return round(1e6 * median(times_s))


@dataclass(frozen=True)
class Hosts:
    """A host for each replica, by a clock that is `factor` times slower. Use `open_hosts` to get them.

    With a factor of 1 nothing is slowed, and each replica is pinned to a real core of its own.
    """

    factor: int
    library: Path | None = None
    sync: SyncTime | None = None

    @asynccontextmanager
    async def cluster(self, spec: ClusterSpec, matrix: Matrix) -> AsyncIterator[LocalCluster]:
        """As `local_cluster`, on the links of a matrix. Trio must run with the `SlowClock` of `factor`."""
        if self.library is not None:
            spec = replace(spec, program=("env", f"LD_PRELOAD={self.library}", *spec.program))
        async with (
            open_wan(matrix, mbit_per_s=math.inf, slow=self.factor) as wan,
            local_cluster(replace(spec, emulate=None, wan=wan)) as cluster,
        ):
            if self.factor == 1:
                for name, core in zip(spec.names, processors.allowed(), strict=False):
                    processors.pin(cluster.pid(name), [core])
            yield cluster


@contextmanager
def open_hosts(factor: int, replicas: int) -> Iterator[Hosts]:
    """Prepare the hosts for clusters of up to this many replicas. Raises ConfigError if this machine cannot."""
    system.demand("--slow")
    if factor == 1:
        if replicas > (cores := len(processors.allowed())):
            raise ConfigError(
                f"--slow 1 gives each replica a real core, but there are {replicas} replicas and {cores} cores:"
                f" try --slow {suggested_factor(replicas)}"
            )
        yield Hosts(factor)
        return
    with TemporaryDirectory(prefix="epaxos-slow-") as directory:
        library = Path(directory, "clock.so")
        sync = SyncTime.measured()
        _compile(library, factor, sync)
        _check_preload(library)
        yield Hosts(factor, library, sync)


def suggested_factor(replicas: int, tried: int = 1) -> int:
    """Return a factor at which this machine can carry busy replicas and their load: at least twice the tried one."""
    fitting = math.ceil((replicas + 1) / (BUSY_MAX * len(processors.allowed())))
    return min(FACTOR_MAX, max(fitting, 2 * tried))


def _compile(library: Path, factor: int, sync: SyncTime) -> None:
    compiler = shlex.split(os.environ.get("CC", "")) or ["cc"]
    if shutil.which(compiler[0]) is None:
        raise ConfigError(
            f"--slow needs a C compiler for the library that slows the replicas, and there is no `{compiler[0]}`:"
            " install one (Debian: apt-get install gcc libc6-dev), or name it in CC"
        )
    numbers = {
        "FACTOR": factor,
        "WALL_ORIGIN_NS": time.time_ns(),
        "SYNC_NS": 1_000 * sync.least_us,
        "SYNC_NS_PER_MIB": 1_000 * sync.us_per_mib,
    }
    line = [*compiler, "-O2", "-shared", "-fPIC", "-pthread", *(f"-D{name}={n}LL" for name, n in numbers.items())]
    line += [str(_SOURCE), "-o", str(library), "-ldl"]
    failed = f"--slow needs a working C compiler, and `{compiler[0]}` did not compile {_SOURCE}"
    try:
        subprocess.run(line, capture_output=True, text=True, errors="replace", check=True, timeout=_COMPILE_WITHIN_S)
    except subprocess.CalledProcessError as error:
        raise ConfigError(f"{failed}\n{error.stderr}".strip()) from None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"{failed}: {error}") from None


def _check_preload(library: Path) -> None:
    """Raise ConfigError if the loader skips the library. The replicas would run at full speed on slowed links."""
    line = ["env", f"LD_PRELOAD={library}", "cat", "/proc/self/maps"]
    mapped = subprocess.run(line, capture_output=True, check=False, timeout=_COMPILE_WITHIN_S).stdout
    if library.name.encode() not in mapped:
        raise ConfigError(
            f"--slow cannot load its library from {library.parent.parent}: set TMPDIR to a directory"
            " that is not mounted with noexec, and has no space or colon in its path"
        )
