"""A seed is the whole run: the same trace under every hash seed of the interpreter, pure and compiled."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from epaxos.testing.sim.seeds import MIX, Setting, run_seed, run_seeds

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
SEEDS = (*{each.protocol: seed for seed, each in enumerate(MIX)}.values(), MIX.index(Setting("epaxos", 5)), 1218)
"""One at least of every protocol in the mix."""
PROGRAM = """
import sys
from epaxos.testing.sim.seeds import run_seeds
for result in run_seeds(map(int, sys.argv[1:])):
    print(result.trace_hash)
"""


def traces_elsewhere(seeds: Sequence[int] = SEEDS, **environment: str) -> list[str]:
    """The trace hashes of the seeds in a process of its own."""
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *map(str, seeds)],
        env=os.environ | environment,
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.fixture(scope="module")
def traces_here() -> list[str]:
    return [result.trace_hash for result in run_seeds(SEEDS)]


def test_seeds_differ(traces_here: list[str]) -> None:
    assert len(set(traces_here)) == len(SEEDS)


@pytest.mark.parametrize("hash_seed", ["1", "4242"])
def test_equal_under_every_hash_seed(traces_here: list[str], hash_seed: str) -> None:
    assert traces_elsewhere(PYTHONHASHSEED=hash_seed) == traces_here


def test_equal_in_pure_and_compiled_builds(traces_here: list[str]) -> None:
    assert traces_elsewhere(EPAXOS_PURE="1") == traces_here


@pytest.mark.thorough
def test_a_seed_of_epaxos_is_equal_in_pure_and_compiled_builds() -> None:
    seeds = [MIX.index(Setting("epaxos", 3))]
    assert traces_elsewhere(seeds, EPAXOS_PURE="1") == [result.trace_hash for result in run_seeds(seeds)]


def test_reading_along_changes_nothing() -> None:
    lines: list[str] = []
    assert run_seed(1, sink=lines.append).trace_hash == run_seed(1).trace_hash
    assert sum(not line.startswith(" ") for line in lines) > 1000, "events, apart from details for readers"
