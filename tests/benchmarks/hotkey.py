"""One hot key, open loop, at every site of a matrix, in virtual time: does it execute, how soon, in how large groups?

Commands come whether or not earlier ones were answered, and each meets those of all other sites. In a protocol without
a leader that is where execution may starve: what is decided depends on what is not, for ever. The window of a hot key
(`limits.entangled_window`) ends that; the control is the same load with the windows wide open.
Scheduling is off (`limits.hold_ms = 0`): this is the bound for batches that cannot be scheduled.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Annotated, Any, Final

import click

from epaxos.bench.harness.experiment import Experiment
from epaxos.bench.harness.options import Flag, OnMatrix, flags_of
from epaxos.bench.harness.virtual import SECOND_US, Asked, VirtualBench
from epaxos.bench.load.tally import percentile
from epaxos.engine.submission import DEFAULT_LIMITS
from epaxos.runtime.terminal.amount import POSITIVE, Amount
from epaxos.runtime.terminal.columns import Column, ms, render
from epaxos.topology import bounds

HOT_KEY: Final = b"hot"
DRAIN_US: Final = 20_000_000
"""The simulated time after the load in which open commands may finish."""
SLOW_COMMITS: Final = 3
"""The bound of a command's time, in slow commits of the slowest site. The window is full of the group before it, so a
command waits for that group and then for its own. Each takes a slow commit and the spread of its members."""
CONTROL_S: Final = 3.0
UNBOUNDED: Final = 1 << 16


@dataclass(frozen=True, kw_only=True)
class HotkeyOptions(OnMatrix):
    """The settings of the hot-key experiment."""

    seconds: Annotated[float, Flag("Simulated time of load.", Amount(1, 600))] = 20.0
    rate_per_s: Annotated[float, Flag("Commands per second at each site.", POSITIVE, "--rate")] = 100.0
    window: Annotated[
        int,
        Flag(
            "limits.entangled_window: the most unexecuted batches of a replica on one contended key.",
            click.IntRange(1, 1 << 16),
        ),
    ] = DEFAULT_LIMITS.entangled_window
    seed: Annotated[int, Flag("Seed of the arrival times.")] = 1


@dataclass(frozen=True, kw_only=True)
class Load:
    """The outcome of one load. Times are in microseconds."""

    window: int
    """Of a hot key."""
    seconds: float
    asked: int
    while_loaded: int
    """The number of commands answered before the load ended."""
    answered: int
    """The number of commands answered in the end."""
    largest_group: int
    """The number of instances in the largest strongly connected component."""
    took_us: dict[str, list[int]]
    """Site -> the ascending times from its commands to their replies."""

    @property
    def all_us(self) -> list[int]:
        """The times of all sites, ascending."""
        return sorted(us for each in self.took_us.values() for us in each)


@dataclass(frozen=True, kw_only=True)
class HotkeyResult:
    """The load with the window, the same load without it, and the bounds."""

    options: HotkeyOptions
    bound_us: int
    group_bound: int
    loaded: Load
    control: Load

    @property
    def wrong(self) -> list[str]:
        """Return the promises that do not hold."""
        load, slowest = self.loaded, max(self.loaded.all_us, default=0)
        found = []
        if load.answered < load.asked:
            found.append(f"{load.asked - load.answered} commands were never executed")
        if slowest > self.bound_us:
            found.append(f"a command took {ms(slowest)} ms; the bound is {ms(self.bound_us)} ms")
        if load.largest_group > self.group_bound:
            found.append(f"an SCC of {load.largest_group}; the bound is {self.group_bound}")
        return found


def run_hotkey(options: HotkeyOptions, progress: Callable[[str], None] = lambda text: None) -> HotkeyResult:
    """Run both loads. Raises Violation if safety is lost, and ConfigError for an unknown matrix."""
    matrix = options.load_matrix()
    control_s = min(options.seconds, CONTROL_S)
    return HotkeyResult(
        options=options,
        bound_us=SLOW_COMMITS * max(bounds.epaxos_slow_us(matrix, site) for site in matrix.sites),
        group_bound=len(matrix.sites) * (options.window + 1),
        loaded=_run(options, options.window, options.seconds, progress),
        control=_run(options, UNBOUNDED, control_s, progress),
    )


def _run(options: HotkeyOptions, window: int, seconds: float, progress: Callable[[str], None]) -> Load:
    # No command has a deadline, so that one that starves is seen.
    timeout_us = int(seconds * SECOND_US) + 2 * DRAIN_US
    limits = DEFAULT_LIMITS._replace(hold_ms=0, entangled_window=window, window=max(window, DEFAULT_LIMITS.window))
    bench = VirtualBench(options.load_matrix(), limits=limits, seed=options.seed, timeout_us=timeout_us)
    bench.run_load(
        rate_per_s=options.rate_per_s,
        seconds=seconds,
        key=lambda site, number: HOT_KEY,
        progress=lambda text: progress(f"window {window}: {text}"),
    )
    while_loaded = bench.answered
    bench.run_until(bench.now_us + DRAIN_US)
    return Load(
        window=window,
        seconds=seconds,
        asked=len(bench.asked),
        while_loaded=while_loaded,
        answered=bench.answered,
        largest_group=max((ran.group for site in bench.ran for ran in site.values()), default=0),
        took_us={name: _took(bench.asked, site) for site, name in enumerate(bench.matrix.sites)},
    )


def _took(asked: list[Asked], site: int) -> list[int]:
    return sorted(each.took_us for each in asked if each.site == site and each.took_us is not None)


def as_table(result: HotkeyResult) -> str:
    """Return the result as text."""
    load, control, options = result.loaded, result.control, result.options
    columns = [Column("site", right=False), Column("commands"), *map(Column, ("p50", "p90", "p99", "max"))]
    rows = [_row(site, took_us) for site, took_us in load.took_us.items()]
    lines = [
        f"one hot key on {options.where}, {options.rate_per_s:g} commands/s at each site for {options.seconds:g} s,"
        f" open loop, seed {options.seed}",
        "virtual time, modelled links and disks; execution in ms, from the command to its reply",
        "",
        render(columns, rows, foot=[_row("all", load.all_us)]),
        "",
        f"window {load.window} of a key: {load.answered} of {load.asked} executed, bound {ms(result.bound_us)} ms;"
        f" largest SCC {load.largest_group}, bound {result.group_bound}",
        f"without it: {control.while_loaded} of {control.asked} executed in the {control.seconds:g} s of load;"
        f" largest SCC {control.largest_group}, longest wait {ms(max(control.all_us, default=None))} ms",
        *result.wrong,
        "every command executed within the bound: " + ("NO" if result.wrong else "yes"),
    ]
    return "\n".join(lines)


def _row(name: str, took_us: list[int]) -> list[str]:
    shares = (percentile(took_us, share) for share in (0.5, 0.9, 0.99))
    return [name, str(len(took_us)), *map(ms, shares), ms(took_us[-1] if took_us else None)]


def to_json(result: HotkeyResult) -> dict[str, Any]:
    """Return the result as plain values, with percentiles instead of samples."""

    def summary(load: Load) -> dict[str, Any]:
        took = {**load.took_us, "all": load.all_us}
        spread = {
            name: {
                "p50_us": percentile(us, 0.5),
                "p90_us": percentile(us, 0.9),
                "p99_us": percentile(us, 0.99),
                "max_us": us[-1] if us else None,
            }
            for name, us in took.items()
        }
        return {key: value for key, value in asdict(load).items() if key != "took_us"} | {"took": spread}

    return {
        "options": asdict(result.options),
        "bound_us": result.bound_us,
        "group_bound": result.group_bound,
        "window": summary(result.loaded),
        "control": summary(result.control),
        "wrong": result.wrong,
    }


@click.command()
@flags_of(HotkeyOptions)
def hotkey(**chosen: Any) -> HotkeyOptions:
    """Load one hot key under classic EPaxos, open loop, in virtual time: every command must execute within a bound.

    \b
    Example: python -m tests.benchmarks hotkey --matrix gryff5
    """
    return HotkeyOptions(**chosen)


EXPERIMENT: Final = Experiment("hotkey", hotkey, run_hotkey, as_table, to_json)
