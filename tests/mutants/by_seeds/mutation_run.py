"""The mutation run: seeds in a process with a mutant, until one of them kills it. Or a scenario file that shows it."""

import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from epaxos.testing.scenarios.arguments import ScenarioError
from tests.mutants.by_seeds.base import Mutant

_PROCESS: Final = Path(__file__).with_name("process.py")

RUN_STRIDE: Final = 100_000
"""Mutation runs of one mutant begin this many seeds apart, so that none repeats the seeds of another."""

WALKS_A_SEED: Final = 100
"""A walk of the model costs less than a thirtieth of a seed of whole engines, and what is sought there is rarer."""


@dataclass(frozen=True, slots=True)
class MutationRun:
    """One mutation run of one mutant."""

    mutant: Mutant
    seeds: int
    """The number of seeds (or walks), the killing one included."""
    killed_by: str | None
    """The violation, or None if the mutant lives."""
    seed: int | None
    wall_s: float


def run_mutant(mutant: Mutant, *, first: int, seeds_max: int) -> MutationRun:
    """Run seeds from `first` on in a process with the mutant, until one of them kills it.

    A mutation run in walks makes `WALKS_A_SEED` times as many of them.
    """
    begun = time.perf_counter()
    tries = seeds_max * WALKS_A_SEED if mutant.where == "walks" else seeds_max
    found = _sabotaged(mutant, {**_task(mutant), "seeds": [first, first + tries - 1]})
    seed = found["seed"]
    tried = tries if seed is None else seed - first + 1
    return MutationRun(mutant, tried, found["violation"], seed, time.perf_counter() - begun)


def as_scenario(found: MutationRun) -> str:
    """Return the seed (or walk) that killed a mutant as a scenario file of what the mutated code does.

    Raises ScenarioError with the reason if that is not possible.
    """
    answer = _sabotaged(found.mutant, {**_task(found.mutant), "retell": found.seed})
    if "why" in answer:
        raise ScenarioError(str(answer["why"]))
    return str(answer["told"])


def _task(mutant: Mutant) -> dict[str, object]:
    return {
        "edits": mutant.edits,
        "n": mutant.n,
        "changes": mutant.changes,
        "load": mutant.load,
        "needs": mutant.needs,
        "where": mutant.where,
        "temper": mutant.profile,
        "inside": mutant.inside,
        "invariant": mutant.invariant,
        "protocol": mutant.protocol,
    }


def scenario_under(mutant: Mutant, scenario: Path) -> str:
    """Return what a scenario file tells differently under a mutant, as a diff. Empty if it does not notice."""
    return str(_sabotaged(mutant, {"edits": mutant.edits, "scenario": str(scenario)})["told"])


def _sabotaged(mutant: Mutant, task: dict[str, object]) -> dict[str, Any]:
    environment = {**os.environ, "EPAXOS_PURE": "1"} if mutant.pure else dict(os.environ)
    done = subprocess.run(
        [sys.executable, str(_PROCESS), json.dumps(task)], env=environment, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise RuntimeError(f"the sabotage by {mutant.name} failed:\n{done.stderr}")
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return found


def run_mutants(
    mutants: tuple[Mutant, ...], *, times: int = 3, seeds_max: int = 5000, jobs: int = 2
) -> Iterator[tuple[Mutant, list[MutationRun]]]:
    """Run each mutant `times` times, in `jobs` processes. Yields the mutation runs of each, in the order of the
    registry."""
    pool = ThreadPoolExecutor(jobs)
    try:
        under_way = [
            (mutant, [pool.submit(run_mutant, mutant, first=i * RUN_STRIDE, seeds_max=seeds_max) for i in range(times)])
            for mutant in mutants
        ]
        for mutant, futures in under_way:
            yield mutant, [future.result() for future in futures]
    finally:
        pool.shutdown(cancel_futures=True)  # a caller that stops early waits only for the mutation runs that have begun


def row(mutant: Mutant, found: list[MutationRun]) -> tuple[str, str, str, str]:
    """Return (name, verdict, median seeds to kill, what killed it) for a table."""
    killed = [one for one in found if one.killed_by is not None]
    if len(killed) < len(found):
        return mutant.name, f"LIVES ({len(found) - len(killed)} of {len(found)})", f"> {found[0].seeds}", ""
    invariants = sorted({str(one.killed_by).partition(":")[0] for one in killed})
    return mutant.name, "dead", f"{statistics.median(one.seeds for one in killed):g}", ", ".join(invariants)
