"""Real power cuts: a machine with a cluster on its disk stops at once, again and again.

The machine is a user-mode Linux, a whole kernel that runs as an ordinary process. Its root is the file system of this
machine, and its own disk is an ext4 in an image file. After SIGKILL its memory is gone, with all data that it had not
written to the disk. `kill -9` of a replica does not test that, since the kernel below keeps its data.

Answers to clients leave the machine at once, by its console. After each cut the machine boots from the image. Every
counter is then read three ways: from the backup that `recover` makes of a majority of the directories, from that
majority while it runs alone, and at each replica once all have started.

The control run has a store that leaves out every sync. It must lose data, or the test would prove nothing.
"""

import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Final

import click
import trio

from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import Flag, flags_of
from epaxos.errors import ConfigError, EpaxosError
from epaxos.runtime.terminal.columns import Column, render
from epaxos.topology.lab import user_mode_linux
from tests.benchmarks.powercut_guest import SHARED, SITES, WORD

FORMAT: Final = "mkfs.ext4"
IMAGE_BYTES: Final = 1 << 30
"""The size of the disk. Its file is sparse and grows with the data."""
READY_WITHIN_S: Final = 300.0
"""The time limit for a boot. Five replicas share one processor there, and a system call takes up to 65 us."""
LOADED_S: Final = (0.5, 4.0)
"""The shortest and longest time from the first answer to the cut."""
CONTROL_CUTS: Final = 2

Progress = Callable[[str], None]

INIT: Final = """
mount -t ext4 /dev/ubda {mount} || echo "{word} broken the disk cannot be mounted"
cd {checkout}
exec {python} -m tests.benchmarks.powercut_guest {mount} {logs} {replicas} {cuts} {mode}
"""


class PowercutError(EpaxosError):
    """The machine did not boot, or its replicas did not serve. The message has its last output."""


@dataclass(frozen=True, kw_only=True)
class PowercutOptions:
    """The settings of the test with power cuts."""

    cuts: Annotated[int, Flag("Number of power cuts.", click.IntRange(1, 1_000))] = 20
    replicas: Annotated[int, Flag("Size of the cluster.", click.IntRange(1, len(SITES)))] = len(SITES)
    control: Annotated[bool, Flag("Also run a store that never syncs.", name="--control/--no-control")] = True
    seed: Annotated[int, Flag("Seed of the times of the cuts.")] = 1


@dataclass(kw_only=True)
class Outcome:
    """The outcome of one image. An increment is acknowledged when its answer has left the machine."""

    replicas: int = len(SITES)
    cuts: int = 0
    acknowledged: Counter[str] = field(default_factory=Counter)
    """Key -> increments answered."""
    highest: dict[str, int] = field(default_factory=dict)
    """Key -> the highest number that was answered, or read after a cut."""
    numbers: set[int] = field(default_factory=set)
    """The answers for the shared key. Each number may appear once."""
    lost: list[str] = field(default_factory=list)
    """The acknowledged increments that were missing at a replica after a cut."""

    def ack(self, key: str, number: int) -> None:
        """Enter the answer to an increment."""
        self.acknowledged[key] += 1
        self.highest[key] = max(self.highest.get(key, 0), number)
        if key == SHARED:
            if number in self.numbers:
                self.lost.append(f"cut {self.cuts}: {key} was {number} before")
            self.numbers.add(number)

    def judge_part(self, how: str, sites: str, key: str, number: int) -> None:
        """Check a value that a majority has given. It may lack an increment that was never acknowledged."""
        if number < (least := self.highest.get(key, 0)):
            self.lost.append(f"cut {self.cuts}: {how} {sites}: {key} is {number}, and {least} was acknowledged")

    def judge(self, values: dict[str, dict[str, int]]) -> None:
        """Check the values after a cut, given as key -> site -> value."""
        for key, by_site in values.items():
            least = self.highest.get(key, 0)
            found = sorted(set(by_site.values()))
            if len(by_site) != self.replicas or len(found) != 1:
                self.lost.append(f"cut {self.cuts}: {key} is {by_site}")
            elif found[0] < least:
                self.lost.append(f"cut {self.cuts}: {key} is {found[0]}, and {least} was acknowledged")
            self.highest[key] = max(found, default=0)


@dataclass(kw_only=True)
class PowercutResult:
    """The outcomes with syncs and without."""

    options: PowercutOptions
    synced: Outcome
    control: Outcome | None

    @property
    def wrong(self) -> list[str]:
        """Return the faults that were found."""
        blind = self.control is not None and not self.control.lost
        return [*self.synced.lost, *["without syncs nothing was lost either, so this run proves nothing"] * blind]


def check() -> None:
    """Raise ConfigError if a program is missing. The message says what to install."""
    user_mode_linux.check()
    if shutil.which(FORMAT) is None:
        raise ConfigError(f"{FORMAT} not found: on Debian, apt-get install e2fsprogs")


async def run_powercut(options: PowercutOptions, progress: Progress = lambda text: None) -> PowercutResult:
    """Run all cuts. Raises ConfigError if a program is missing, and PowercutError."""
    check()
    synced = await _cut(options.replicas, options.cuts, True, Random(options.seed), progress)
    control = None
    if options.control:
        control = await _cut(options.replicas, CONTROL_CUTS, False, Random(options.seed), progress)
    return PowercutResult(options=options, synced=synced, control=control)


async def _cut(replicas: int, cuts: int, synced: bool, rng: Random, progress: Progress) -> Outcome:
    """Boot, read, load and cut `cuts` times on one image, then read once more."""
    outcome = Outcome(replicas=replicas)
    with TemporaryDirectory(prefix="epaxos-powercut-") as name:
        guest = Machine(Path(name), replicas, synced=synced)
        for number in range(cuts + 1):
            last = number == cuts
            heard = sum(outcome.acknowledged.values())
            mode = "" if synced else ", without syncs"
            progress(f"cut {number} of {cuts}{mode}: {heard} increments acknowledged, {len(outcome.lost)} losses")
            try:
                await _life(guest, outcome, None if last else rng.uniform(*LOADED_S))
            except PowercutError as error:
                if synced or number == 0:
                    raise
                # Without syncs a store may be unreadable.
                outcome.lost.append(f"cut {number}: {str(error).splitlines()[0]}")
                break
            outcome.cuts += not last
    return outcome


async def _life(guest: Machine, outcome: Outcome, loaded_s: float | None) -> None:
    """Boot once: read and check all keys, then load for `loaded_s` and cut the power. With None cut it at once."""
    values: dict[str, dict[str, int]] = {}
    with trio.CancelScope() as scope:
        scope.deadline = trio.current_time() + READY_WITHIN_S
        async with aclosing(guest.run(outcome.cuts)) as lines:
            loaded = False
            async for what, *args in lines:
                if what == "value":
                    values.setdefault(args[1], {})[args[0]] = int(args[2])
                elif what in ("recover", "majority"):
                    outcome.judge_part(what, args[0], args[1], int(args[2]))
                elif what == "loading":
                    outcome.judge(values)
                    if loaded_s is None:
                        guest.cut()
                elif what == "ack":
                    outcome.ack(args[0], int(args[1]))
                    if not loaded and loaded_s is not None:
                        loaded = True
                        scope.deadline = trio.current_time() + READY_WITHIN_S
                        guest.cut_after(loaded_s)
                else:
                    raise PowercutError(f"the machine says: {what} {' '.join(args)}\n{guest.tail()}")
            if not guest.is_cut:
                raise PowercutError(f"the machine stopped by itself\n{guest.tail()}")
            return
    raise PowercutError(f"the machine did not serve within {READY_WITHIN_S:g} s\n{guest.tail()}")


class Machine:
    """A user-mode Linux with an image of a disk, both in `directory`."""

    def __init__(self, directory: Path, replicas: int, *, synced: bool) -> None:
        self.is_cut = False
        self._directory = directory
        self._image = directory / "disk.img"
        self._init = directory / "init"
        self._said: list[str] = []
        self._process: subprocess.Popen[bytes] | None = None
        self._cut_at_s: float | None = None
        mount = directory / "disk"
        mount.mkdir()
        with self._image.open("wb") as image:
            image.truncate(IMAGE_BYTES)
        subprocess.run([FORMAT, "-q", "-F", str(self._image)], check=True, capture_output=True)
        self._script = partial(
            INIT.format,
            replicas=replicas,
            mount=mount,
            logs=directory,
            word=WORD,
            checkout=Path(__file__).parents[2],
            python=sys.executable,
            mode="synced" if synced else "unsynced",
        )

    async def run(self, cuts: int) -> AsyncGenerator[list[str]]:
        """Boot after that many cuts, and yield the words of each line with a report, until the power is cut."""
        user_mode_linux.write_init(self._init, self._script(cuts=cuts))
        self.is_cut, self._cut_at_s, self._said = False, None, []
        process = self._process = user_mode_linux.start(
            self._init,
            *(f"ubd0={self._image}", "con0=fd:0,fd:1"),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        try:
            async for line in self._lines(process):
                self._said = [*self._said[-20:], line]
                if line.startswith(f"{WORD} "):
                    yield line.split()[1:]
        finally:
            self.cut()
            process.wait()
            assert process.stdout is not None
            process.stdout.close()

    async def _lines(self, process: subprocess.Popen[bytes]) -> AsyncIterator[str]:
        """Yield the lines of the console to its end. Cut the power when its time has come."""
        assert process.stdout is not None
        rest = b""
        async with trio.lowlevel.FdStream(os.dup(process.stdout.fileno())) as said:  # type: ignore[attr-defined,unused-ignore]
            while True:
                with trio.move_on_at(self._cut_at_s if self._cut_at_s is not None else float("inf")) as due:
                    data = await said.receive_some(1 << 16)
                if due.cancelled_caught:
                    self.cut()
                    self._cut_at_s = None
                    continue
                if not data:
                    return
                *lines, rest = (rest + data).split(b"\n")
                for line in lines:
                    yield line.decode(errors="replace").strip()

    def cut_after(self, seconds: float) -> None:
        """Cut the power after a time."""
        self._cut_at_s = trio.current_time() + seconds

    def cut(self) -> None:
        """Cut the power: every process of the machine ends at once. Its earlier output can still be read."""
        self.is_cut = True
        if self._process is not None and self._process.poll() is None:
            user_mode_linux.cut(self._process)

    def tail(self) -> str:
        """Return the last output, and the end of the replicas' logs."""
        return "\n".join([*self._said[-10:], *self._logs()])

    def _logs(self) -> Iterator[str]:
        for site in SITES:
            log = self._directory / f"{site}.log"
            if log.exists():
                yield f"{site}: {log.read_text(errors='replace')[-300:].strip()}"


def as_table(result: PowercutResult) -> str:
    """Return the result as text."""
    columns = [Column("store", right=False), *map(Column, ("cuts", "increments\nacknowledged", "lost"))]
    rows = [_row("as shipped", result.synced)]
    if result.control is not None:
        rows.append(_row("without syncs", result.control))
    lines = [
        f"the power of a machine with {result.options.replicas} replicas is cut {result.synced.cuts} times under load,"
        f" seed {result.options.seed}",
        "(user-mode Linux, ext4 on an image file, LMDB)",
        "",
        render(columns, rows),
        "",
        *result.wrong,
    ]
    if result.control is not None and result.control.lost:
        lines.append(f"without syncs: {result.control.lost[0]}")
    lines.append(f"nothing acknowledged is lost: {'NO' if result.wrong else 'yes'}")
    return "\n".join(lines)


def _row(name: str, outcome: Outcome) -> list[str]:
    return [name, str(outcome.cuts), str(sum(outcome.acknowledged.values())), str(len(outcome.lost))]


def to_json(result: PowercutResult) -> dict[str, Any]:
    """Return the result as plain values."""

    def summary(outcome: Outcome | None) -> dict[str, Any] | None:
        if outcome is None:
            return None
        return {"cuts": outcome.cuts, "acknowledged": dict(outcome.acknowledged), "lost": outcome.lost}

    return {
        "options": asdict(result.options),
        "synced": summary(result.synced),
        "control": summary(result.control),
        "wrong": result.wrong,
    }


@click.command()
@flags_of(PowercutOptions)
def powercut(**chosen: Any) -> PowercutOptions:
    """Cut the power of a machine with a cluster under load, and check that nothing acknowledged is lost.

    The machine is a user-mode Linux with a disk in an image file (Debian: apt-get install user-mode-linux).

    \b
    Example: python -m tests.benchmarks powercut --cuts 20
    """
    return PowercutOptions(**chosen)


EXPERIMENT: Final = Experiment("powercut", powercut, run_powercut, as_table, to_json)
