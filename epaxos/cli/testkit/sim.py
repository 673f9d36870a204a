"""`epaxos sim`: seeds of the simulator, for people and for scripts."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Final

from epaxos.runtime.terminal.console import EXIT_FAILED, Console
from epaxos.testing.scenarios.arguments import ScenarioError
from epaxos.testing.scenarios.from_seed import as_scenario
from epaxos.testing.sim.fault_groups import kinds_of
from epaxos.testing.sim.seeds import SEEDS_A_JOB, SeedResult, play_of, run_seed, run_seeds, setting
from epaxos.testing.sim.shrinking import Shrunk, shrink
from epaxos.testing.sim.summary import Summary
from epaxos.testing.sim.world import Play

_AS_FILE: Final = "as a scenario file (see tests/search/scenarios/writing.md):"


def many(
    seeds: Sequence[int],
    *,
    protocol: str | None,
    n: int | None,
    load: str | None,
    without: Sequence[str] = (),
    jobs: int,
    console: Console,
) -> int:
    """Run all seeds and print a summary. Violations are shown as they are found. An interrupt ends with a summary."""
    summary = Summary()
    jobs = max(1, min(jobs, len(seeds) // SEEDS_A_JOB))
    with console.until_interrupted():
        for result in run_seeds(seeds, protocol=protocol, n=n, load=load, without=kinds_of(without), jobs=jobs):
            summary.add(result)
            for violation in result.violations:
                console.say(f"seed {result.seed}: {violation}")
            console.progress(f"{summary.seeds} of {len(seeds)} seeds, {len(summary.violations)} violations")
    console.progress_done()
    console.result(summary.as_json(), str(summary))
    return _verdict(bool(summary.violations), console)


def one(
    seed: int,
    *,
    protocol: str | None,
    n: int | None,
    load: str | None,
    without: Sequence[str],
    commands: int | None,
    trace: bool,
    shrunk: bool,
    console: Console,
) -> int:
    """Run one seed and show its setup. With `shrunk`, make a failing one as small as possible.

    Raises ConfigError for an unknown kind of fault.
    """
    without = kinds_of(without)
    sink = console.say if trace else None
    chosen = setting(seed, protocol, n)
    play = play_of(seed, load)
    result = run_seed(
        seed,
        protocol=chosen.protocol,
        n=chosen.n,
        play=play,
        without=without,
        commands=commands,
        sink=sink,
    )
    if result.violations and shrunk:
        small = shrink(seed, protocol=chosen.protocol, n=chosen.n, play=play, progress=console.progress)
        console.progress_done()
        console.say(
            f"the smallest of {small.runs} runs: {small.commands} commands, {len(small.result.faults)} kinds of fault"
        )
        scenario = _as_scenario(small, play, console)
        file = "" if scenario is None else f"\n{_AS_FILE}\n\n{scenario.rstrip()}"
        console.result({**_as_json(small.result), "scenario": scenario}, _described(small.result) + file)
        return EXIT_FAILED
    console.result(_as_json(result), _described(result))
    return _verdict(bool(result.violations), console)


def _as_json(result: SeedResult) -> dict[str, object]:
    return {**asdict(result), "cells": {str(cell): count for cell, count in sorted(result.cells.items())}}


def _as_scenario(small: Shrunk, play: Play, console: Console) -> str | None:
    try:
        scenario = as_scenario(small, play=play, progress=console.progress)
    except ScenarioError as error:
        scenario = None
        console.say(f"there is no scenario file of it: {error}")
    console.progress_done()
    return scenario


def _described(result: SeedResult) -> str:
    return "\n".join(
        [
            f"seed {result.seed}, {result.protocol} n={result.n}: {', '.join(result.faults)}",
            f"{result.commands} commands, {result.lives} incarnations, {result.steps} protocol steps, "
            f"{result.messages} messages, {result.sim_us / 1e6:.1f} simulated seconds; trace {result.trace_hash}",
            *(result.violations or ("no violation",)),
        ]
    )


def _verdict(violated: bool, console: Console) -> int:
    return EXIT_FAILED if violated else console.exit_done
