"""List each bound in bytes or in count that no seed crosses: `python -m tests.bounds [TEST…]`.

Most faults lie just beyond a bound. So the program fails on such a bound, unless `crossings.toml` names a test that
crosses it. It runs those tests too, and believes only what it sees. `watch.py` says what a bound is.

With tests, it only prints the bounds that each of them crosses.
"""

from __future__ import annotations

import importlib
import os
import sys
import tomllib
from collections import deque
from collections.abc import Generator, Mapping, Sequence
from contextlib import redirect_stdout
from typing import Final

import pytest

from tests.bounds.watch import Watch
from tests.levels import LOADS, ROOT
from tests.rewriting import rewrite_imports

_TABLE: Final = tomllib.loads((ROOT / "tests" / "bounds" / "crossings.toml").read_text())
UNWATCHED: Final = {name for names in _TABLE.pop("unwatched").values() for name in names}
TESTS: Final = {name: f"{path}::{test}" for path, tests in _TABLE.items() for test in tests for name in tests[test]}
"""A test for each bound that seeds do not cross, or only by chance."""
SIMULATED: Final = {None: 70} | dict.fromkeys(LOADS, 5)
OPERATED: Final = {"keys": 2, "embedded": 16, "first_starts": 2, "bootstraps": 2, "store": 4}
"""The number of seeds of each load. A bound that so few seeds miss is hardly tested by more of them."""
SPACE_SEEDS: Final = 2
MEMORY_SEEDS: Final = 5


class Crossings:
    """A plugin of pytest that notes the bounds which each test crosses, in all its cases together."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self.by_test: dict[str, set[str]] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        test = item.nodeid.partition("[")[0]
        if test not in self.by_test:
            self._watch.begin()
        try:
            return (yield)
        finally:
            self.by_test[test] = self._watch.crossed


def watch_all() -> Watch:
    """Watch the bounds of the package that ships, with the pure versions of its compiled modules."""
    watch = Watch(ROOT / "epaxos", left_out=("testing", "bench"))
    rewrite_imports("epaxos", watch.compile, watch.names)
    os.environ["EPAXOS_PURE"] = "1"
    importlib.import_module("epaxos.accel")
    del os.environ["EPAXOS_PURE"]  # or conftest.py would leave out the tests that name their version
    return watch


def run_generators() -> None:
    """Run the first seeds of all generators. Other parts of the check judge them."""
    from epaxos.cli.app import run  # these import the package
    from epaxos.testing.sim import seeds as sim
    from tests.kit.operations import seeds as operations
    from tests.memory import __main__ as memory
    from tests.space import __main__ as space

    for load, count in SIMULATED.items():
        deque(sim.run_seeds(range(1, count + 1), load=load), maxlen=0)
    for load, count in OPERATED.items():
        deque(operations.run_seeds(run, range(1, count + 1), load=load), maxlen=0)
    with redirect_stdout(None):
        for seed in range(1, SPACE_SEEDS + 1):
            space.play(seed, "map")
        for seed in range(1, MEMORY_SEEDS + 1):
            memory.play(seed, is_real=False)


def verdicts(unreached: set[str], tests: Mapping[str, str], crossed: Mapping[str, set[str]]) -> dict[str, str]:
    """Return a line about each bound that no seed has crossed. That of a bound without a test begins with FAILED."""
    lines = {}
    for bound in sorted(unreached):
        if (test := tests.get(bound)) is None:
            lines[bound] = f"FAILED {bound}: shrink it in a generator, or name a test in tests/bounds/crossings.toml"
        elif bound not in crossed.get(test, ()):
            lines[bound] = f"FAILED {bound}: {test} does not get to both sides of it"
        else:
            lines[bound] = f"{bound}: {test}"
    return lines


def run_tests(watch: Watch, tests: Sequence[str]) -> tuple[bool, dict[str, set[str]]]:
    """Return whether these tests have passed, and the bounds that each has crossed."""
    plugin = Crossings(watch)
    return not pytest.main(["-q", *tests], plugins=[plugin]), plugin.by_test


def main(*tests: str) -> int:
    watch = watch_all()
    if tests:
        have_passed, crossed = run_tests(watch, tests)
        print(*(f"{test}: {' '.join(sorted(bounds))}" for test, bounds in crossed.items()), sep="\n")
        return int(not have_passed)
    run_generators()
    bounds = watch.bounds - UNWATCHED
    unreached = bounds - watch.crossed
    have_passed, crossed = run_tests(watch, sorted({TESTS[bound] for bound in unreached if bound in TESTS}))
    lines = verdicts(unreached, TESTS, crossed).values()
    failed = sum(line.startswith("FAILED") for line in lines)
    print(*lines, sep="\n")
    print(f"no seed crosses {len(unreached)} of {len(bounds)} bounds, and no named test crosses {failed} of those")
    return int(bool(failed) or not have_passed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
