"""Code that several test modules share stands in `tests/support`, or in a helper module of their folder."""

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import pytest
import trio
from trio.testing import MockClock

from tests.support import lines
from tests.support.pairs import Pairs

TESTS: Final = Path(__file__).parents[2]
IMPORT: Final = re.compile(
    r"^\s*(?:from tests[\w.]*(?:\.| import (?:.*\W)?)|import tests[\w.]*\.)(test_\w+)", re.MULTILINE
)


def test_no_module_imports_from_another_test_module() -> None:
    """A test module may name itself, in the source of a child process. A table of mutants names their killers."""
    paths = [path for path in TESTS.rglob("*.py") if path != TESTS / "mutants" / "memory.py"]
    found = {(path.name, name) for path in paths for name in IMPORT.findall(path.read_text())}
    assert {(user, name) for user, name in found if user != f"{name}.py"} == set()


def test_such_an_import_is_noticed() -> None:
    for line in "from tests.a.test_b import c", "from tests.a import c, test_b", "import tests.test_b":
        assert IMPORT.findall(line) == ["test_b"]
    assert not IMPORT.findall("from tests.support.cluster import running")


def test_few_cases_reach_all_pairs_that_are_not_excluded() -> None:
    pairs = Pairs(a=range(4), b=range(4), c=range(4), d=range(4))
    pairs.exclude(d=[0, 1], a=0)
    cases = []
    for case in pairs.cases(seed=1):
        cases.append(case)
        pairs.count(**case)
    pairs.check()
    assert len(cases) < 30 and {case["d"] for case in cases if case["a"] == 0} == {2, 3}


def test_a_pair_that_is_drawn_but_never_reached_fails_the_generator() -> None:
    pairs = Pairs(a=range(2), b=range(2))
    for case in pairs.cases(seed=1):
        pairs.count(a=case["a"], b=min(case.values()))
    with pytest.raises(AssertionError, match="never reached: a=0 with b=1"):
        pairs.check()


def test_a_wait_that_never_ends_fails_with_its_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lines, "LOOKS_MAX", 3)
    talker, size = SimpleNamespace(heard=b"abc"), 4
    with pytest.raises(AssertionError, match=r"size = 4\n.*\ntalker.heard = b'abc', of length 3"):
        trio.run(lines.eventually, lambda: len(talker.heard) == size, clock=MockClock(autojump_threshold=0))
