"""List each bound in bytes or in count that no seed crosses: `python -m tests.search bounds [TEST…]`.

Most faults lie just beyond a bound. So the program fails on such a bound, unless `crossings.toml` names a test that
crosses it. It runs those tests too, and believes only what it sees. `watch.py` says what a bound is.

With tests, it only prints the bounds that each of them crosses.
"""

import sys
import tomllib
from collections.abc import Generator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from typing import Final

import pytest

from tests.search import explain_if_asked
from tests.search.bounds.generators import crossed_by_seeds
from tests.search.bounds.watch import Watch, watch_all
from tests.support.levels import ROOT

_TABLE: Final = tomllib.loads((ROOT / "tests" / "search" / "bounds" / "crossings.toml").read_text())
UNWATCHED: Final = {name for names in _TABLE.pop("unwatched").values() for name in names}
TESTS: Final = {name: f"{path}::{test}" for path, tests in _TABLE.items() for test in tests for name in tests[test]}
"""A test for each bound that seeds do not cross, or only by chance."""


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


def verdicts(unreached: set[str], tests: Mapping[str, str], crossed: Mapping[str, set[str]]) -> dict[str, str]:
    """Return a line about each bound that no seed has crossed. That of a bound without a test begins with FAILED."""
    lines = {}
    for bound in sorted(unreached):
        if (test := tests.get(bound)) is None:
            lines[bound] = (
                f"FAILED {bound}: shrink it in a generator, or name a test in tests/search/bounds/crossings.toml"
            )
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
    bounds = watch.bounds - UNWATCHED
    with ProcessPoolExecutor(1, get_context("spawn")) as apart:  # pytest must be the first to import tests.support
        unreached = bounds - apart.submit(crossed_by_seeds).result()
    have_passed, crossed = run_tests(watch, sorted({TESTS[bound] for bound in unreached if bound in TESTS}))
    lines = verdicts(unreached, TESTS, crossed).values()
    failed = sum(line.startswith("FAILED") for line in lines)
    print(*lines, sep="\n")
    print(f"no seed crosses {len(unreached)} of {len(bounds)} bounds, and no named test crosses {failed} of those")
    return int(bool(failed) or not have_passed)


if __name__ == "__main__":
    explain_if_asked(__doc__)
    sys.exit(main(*sys.argv[1:]))
